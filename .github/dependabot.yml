# The Python packages are updated by workflows/dependencies.yml, since one file pins them for all Pythons.
version: 2
updates:
  - package-ecosystem: github-actions
    directory: /
    schedule: {interval: monthly}
