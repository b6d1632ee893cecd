version: 2
updates:
  # If an update adds a transitive dependency, run `make lock` on the pull request's branch.
  - package-ecosystem: pip
    directories: [/, /config/requirements]
    schedule:
      interval: weekly
    groups:
      python:
        patterns: ["*"]
    ignore:
      # Updated by hand, together with the code that it generates.
      - dependency-name: grpcio-tools

  - package-ecosystem: docker
    directory: /config/docker
    schedule:
      interval: weekly
    ignore:
      # Moved to a new series by hand, after the slow, timing and churn tests have passed on it.
      - dependency-name: python
        update-types: ["version-update:semver-major", "version-update:semver-minor"]

  - package-ecosystem: github-actions
    directory: /
    schedule:
      interval: monthly
    groups:
      actions:
        patterns: ["*"]
