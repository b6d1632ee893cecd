name: Bug report
description: Report a failure or incorrect behavior.
labels: [bug]
body:
  - type: markdown
    attributes:
      value: >
        This report is public. To report a vulnerability, use the repository's **Security** tab
        instead. The output requested below includes host names, addresses and index names, so
        remove any that are confidential.
  - type: textarea
    id: problem
    attributes:
      label: What happened?
      description: Describe what you did, what you expected, and what happened instead.
    validations:
      required: true
  - type: textarea
    id: environment
    attributes:
      label: Versions and environment
      value: |
        - metastore-proxy (`metastore-proxy --version`):
        - Quickwit:
        - PostgreSQL, and any connection pooler:
        - Operating system:
        - Installed with (Helm, Docker Compose, pip):
    validations:
      required: true
  - type: textarea
    id: status
    attributes:
      label: Cluster status
      description: >
        Paste the output of `metastore-proxy status --json`, if possible from while the problem is
        occurring. Run the command on an affected node, or add `--node HOST:PORT`. Leave this field
        empty if no node is running.
      render: json
  - type: textarea
    id: configuration
    attributes:
      label: Configuration
      description: >
        Paste the output of `metastore-proxy check-config`, run with the affected node's config file
        and environment variables. The command redacts passwords.
      render: text
  - type: textarea
    id: logs
    attributes:
      label: Logs
      description: Paste the node's log from around the time of the problem, or the client's traceback.
      render: text
