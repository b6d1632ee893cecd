"""This project's extensions to Quickwit's protocol."""
