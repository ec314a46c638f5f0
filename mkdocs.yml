# Build with `mkdocs build --strict`, or preview with `mkdocs serve`. Both need the `docs` extra.
site_name: jobrunner
use_directory_urls: false # The built site also works without a web server.
theme:
  name: material
  font: false
  features: [navigation.sections, content.code.copy]
  palette:
    - { media: "(prefers-color-scheme: light)", scheme: default }
    - { media: "(prefers-color-scheme: dark)", scheme: slate }
hooks: [docs/_site.py]
exclude_docs: |
  _site.py
  __pycache__/
not_in_nav: /source/
watch: [README.md, CHANGELOG.md, CONTRIBUTING.md, jobrunner]
validation:
  anchors: warn
  unrecognized_links: warn
markdown_extensions:
  - pymdownx.highlight
  - pymdownx.superfences
  - toc: { permalink: true, toc_depth: 3 }
plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          paths: [.]
          options:
            extensions: ["docs/_site.py:ParameterLists"]
            heading_level: 3
            show_root_heading: true
            show_root_full_path: false
            show_source: false
            show_attribute_values: false
            show_bases: false
            show_if_no_docstring: true
            members_order: source
            merge_init_into_class: true
            separate_signature: true
            show_signature_annotations: true
            filters: ["!^_"]
# docs/_site.py generates the pages that are not in docs/, and lists any page that is missing here under "More".
nav:
  - Home: index.md
  - tutorial.md
  - Recipes:
      - recipes/index.md
      - recipes/daily-partitions.md
      - recipes/incremental-load.md
      - recipes/upserts.md
      - recipes/backfill.md
      - recipes/postgresql.md
      - recipes/top-n.md
      - recipes/sessions.md
      - recipes/near-duplicates.md
      - recipes/embeddings.md
      - recipes/flaky-api.md
      - recipes/images.md
      - recipes/testing.md
      - recipes/debugging.md
      - recipes/airflow.md
      - recipes/dagster.md
  - Jobs: [jobs.md, datasets.md, expressions.md, dataframes.md, expensive-functions.md, imports.md, context.md, testing.md, inputs.md, formats.md, binary-formats.md, outputs.md, rows.md, lakehouse.md, databases.md, loads.md, custom-formats.md, object-stores.md, web.md, migrating.md]
  - Clusters: [deploy.md, ray.md, configuration.md, sharing.md, operations.md, scale.md, monitoring.md, security.md]
  - Fault tolerance: [guarantees.md, resume.md, partial-partitions.md, consensus.md, locks.md, external-locks.md]
  - Reference: [api.md, cli.md, rest.md, changelog.md]
  - Development: [contributing.md, architecture.md, tests.md, benchmarks.md]
