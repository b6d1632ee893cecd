# Everything runs in a virtual environment of its own; needs only Python 3.11 or newer and make.

PYTHON ?= python3
VENV ?= .venv
BIN := $(VENV)/bin
STAMP := $(VENV)/.installed
PROTOC := $(BIN)/python -m grpc_tools.protoc -I . --plugin=protoc-gen-mypy=$(BIN)/protoc-gen-mypy
PROTOS := $(wildcard proxy/proto/quickwit/*.proto proxy/proto/metastore_proxy/v1/*.proto)
# Promises under load, and those that name a time. Beside them run only tests that can wait.
TIMED := tests/load $(addprefix tests/e2e/test_,searchers.py searcher_fallback.py)
UNTIMED := tests/config tests/routing tests/deploy/test_chart.py \
  $(addprefix tests/gossip/test_,codec.py fuzz.py simulation.py) \
  $(addprefix tests/contract/test_,malformed_requests.py random_calls.py random_queries.py)
# Mostly sleeps, so it runs beside both.
IDLE := tests/e2e/test_footprint.py
# Processes that share the other tests, each with a PostgreSQL pair of its own.
WORKERS ?= 3
# Ends make with one line when Python is too old, before pip spends minutes on it.
CHECK_PYTHON = $(if $(shell $(PYTHON) -c 'import sys; print(sys.version_info >= (3, 11) or "")'),,\
  $(error metastore-proxy needs Python 3.11 or newer: name one, as in PYTHON=python3.11))
# Installs from conda-forge what a few tests need. Without it they look in PATH, or are skipped.
INSTALLER ?= $(shell command -v micromamba || command -v conda)
PROGRAMS := actionlint=1.7 docker-compose=5 kubernetes-helm=4 postgresql=18
DEMO_ARGS ?=
TEST_ARGS ?=
BENCH_ARGS ?=

# Without cached bytecode every start compiles everything again.
unexport PYTHONDONTWRITEBYTECODE
# gRPC's core logs each connection that a test ends.
export GRPC_VERBOSITY := NONE

.PHONY: help demo test bench lint format proto clean

help: ## show this list
	@grep -E '^[a-z]+:.*##' $(MAKEFILE_LIST) | sed -E 's/:.*## /\t/' | expand -t 12

demo: $(or $(wildcard $(STAMP)),$(VENV)/.demo) ## a guided tour on an embedded PostgreSQL pair (DEMO_ARGS=--exit ends after it)
	@$(BIN)/metastore-proxy demo $(DEMO_ARGS)

# A part of what $(STAMP) installs. Names each package, as the download may take a while.
$(VENV)/.demo: pyproject.toml
	$(CHECK_PYTHON)
	@printf 'Installing into $(VENV), for the first run only: '
	@$(PYTHON) -m venv $(VENV)
	@{ $(BIN)/python -m pip install --disable-pip-version-check --editable '.[demo]' && touch $@; } \
	  | while read -r verb name _; do \
	    case $$verb in Collecting) printf '%s ' "$${name%%[<>=[]*}" ;; esac; done
	@echo && test -e $@

$(VENV)/.programs: Makefile | $(STAMP)
	@echo "installing $(PROGRAMS) into $(VENV) (first run only)"
	@rm -rf $(VENV)/programs
	@$(INSTALLER) create --quiet --yes --prefix $(abspath $(VENV))/programs --override-channels \
	  --channel conda-forge $(PROGRAMS) && touch $@ \
	  || echo "tests that need them look in PATH, or are skipped" >&2

test: $(STAMP) $(if $(INSTALLER),$(VENV)/.programs) ## the whole test suite (TEST_ARGS="-k name" for a part)
ifdef TEST_ARGS
	@$(BIN)/pytest $(TEST_ARGS)
else
	@$(BIN)/pytest --dist loadgroup -n $(WORKERS) $(addprefix --ignore=,$(TIMED) $(UNTIMED) $(IDLE))
	@$(MAKE) --no-print-directory --jobs=3 test-timed test-untimed test-idle
endif

.PHONY: test-timed test-untimed test-idle
test-timed:
	@$(BIN)/pytest $(TIMED)
test-untimed:
	@nice $(BIN)/pytest $(UNTIMED)
test-idle:
	@$(BIN)/pytest $(IDLE)

bench: $(STAMP) ## how fast it is, beside the least that does the same (BENCH_ARGS=--help)
	@$(BIN)/python -m tests.bench $(BENCH_ARGS)

lint: $(STAMP) ## ruff, mypy --strict, import-linter, and generated code is up to date
	@$(BIN)/ruff check .
	@$(BIN)/ruff format --check .
	@$(BIN)/mypy
	@$(BIN)/lint-imports
	@$(MAKE) --no-print-directory check-proto

format: $(STAMP) ## format the code and fix what ruff can fix
	@$(BIN)/ruff check --fix .
	@$(BIN)/ruff format .

proto: $(STAMP) ## generate the protobuf code
	@$(PROTOC) --python_out=. --mypy_out=quiet:. $(PROTOS)

.PHONY: check-proto
check-proto: $(STAMP)
	@out=$$(mktemp -d) && trap 'rm -rf "$$out"' EXIT \
	&& $(PROTOC) --python_out="$$out" --mypy_out=quiet:"$$out" $(PROTOS) \
	&& for file in $(PROTOS:.proto=_pb2.py) $(PROTOS:.proto=_pb2.pyi); do \
	  cmp -s "$$out/$$file" "$$file" || { echo "$$file is not what its .proto generates: run make proto" >&2; exit 1; }; \
	done

clean: ## remove the virtual environment and all caches
	rm -rf $(VENV) .mypy_cache .ruff_cache .pytest_cache .import_linter_cache .hypothesis *.egg-info build

$(STAMP): pyproject.toml
	$(CHECK_PYTHON)
	@echo "installing into $(VENV) (first run only)"
	@$(PYTHON) -m venv $(VENV)
	@$(BIN)/python -m pip install --quiet --disable-pip-version-check --editable '.[dev]'
	@touch $(STAMP)
