# The site of the manual: `make docs` builds it into site/. It loads nothing from other hosts.
site_name: nsync
site_description: One shared OpenData namespace over independent Rucio instances
strict: true
use_directory_urls: false  # any web server can serve it, below any path
hooks: [tools/site_hooks.py]
extra_css: [site.css]
extra_javascript: [site.js]
not_in_nav: /repository/

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

theme:
  name: material
  font: false  # the default fonts come from Google
  palette:
    - {media: "(prefers-color-scheme: light)", scheme: default}
    - {media: "(prefers-color-scheme: dark)", scheme: slate}
  features:
    - content.code.copy
    - navigation.footer
    - navigation.sections
    - navigation.tabs
    - search.highlight
    - toc.follow

plugins:
  - search:
      separator: '[\s\-,:;=/"()\[\]{}]+|\.(?!\d)'  # so that by_doi finds Namespace.by_doi
      fields: {title: {boost: 3.0}}  # by default, one word in a title outweighs all words in a text

markdown_extensions:
  - pymdownx.highlight
  - pymdownx.superfences
  - toc: {permalink: true, toc_depth: 4}

# A pattern stands for the matching pages that are not listed by name.
nav:
  - Start:
      - Overview: README.md
      - started/concepts.md
      - started/try_it.md
      - started/*.md
      - reference/limits.md
  - Reader:
      - started/reader.md
      - user/public_page.md
      - user/finding_data.md
      - user/downloading.md
      - user/streaming.md
      - user/other_tools.md
      - user/*.md
  - Curator:
      - started/curator.md
      - Publish:
          - user/uploading.md
          - user/releasing.md
          - operator/grants.md
          - operator/completeness.md
          - operator/taking_back.md
          - operator/personal_data.md
          - operator/redaction.md
          - user/what_happens_when.md
      - Import:
          - operator/importing_records.md
          - operator/importing_rucio.md
  - Operator:
      - started/operator.md
      - Set up:
          - operator/footprint.md
          - operator/installing.md
          - operator/configuration.md
          - operator/storage.md
          - operator/readers.md
          - operator/guests.md
          - operator/sidecar.md
          - repository/deploy/README.md
          - repository/deploy/helm/README.md
      - Run:
          - operator/running.md
          - operator/monitoring.md
          - operator/conflicts.md
          - operator/databases.md
          - operator/capacity.md
          - operator/upgrading.md
      - Preserve:
          - operator/mirrors.md
          - operator/verifying.md
      - Federation:
          - operator/members.md
          - operator/keys.md
          - operator/security.md
          - operator/*.md
  - Programmer:
      - started/programmer.md
      - reference/python.md
      - reference/convergence.md
      - reference/crdt.md
      - reference/api.md
      - reference/json.md
      - reference/rest.md
  - Reference:
      - reference/commands.md
      - reference/options.md
      - reference/problems.md
      - reference/codes.md
      - reference/metrics.md
      - reference/*.md
      - started/glossary.md
      - compatibility.md
      - repository/CHANGELOG.md
      - repository/SECURITY.md
  - Development:
      - repository/CONTRIBUTING.md
      - developer/architecture.md
      - developer/words.md
      - developer/postgresql.md
      - developer/*.md
      - Decisions:
          - developer/adr/*.md
