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
extra_css: [_style.css]
hooks: [docs/_site.py]
exclude_docs: |
  _failover.py
  _site.py
  __pycache__/
not_in_nav: /source/
watch: [README.md, CHANGELOG.md, CONTRIBUTING.md, jobrunner]
validation:
  anchors: warn
  unrecognized_links: warn
markdown_extensions:
  - pymdownx.highlight: { pygments_lang_class: true }
  - pymdownx.superfences: # The theme draws the diagrams in the browser, and loads Mermaid from unpkg.com for that.
      custom_fences:
        - name: mermaid
          class: mermaid
          format: !!python/name:pymdownx.superfences.fence_code_format
  - toc: { permalink: true, toc_depth: 3 }
plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          paths: [.]
          options:
            extensions: ["docs/_site.py:FormatFields"]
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
  - dataframes.md
  - notebooks.md
  - pipeline.md
  - project.md
  - tested.md
  - Recipes:
      - recipes/index.md
      - recipes/daily-partitions.md
      - recipes/web-logs.md
      - recipes/workbooks.md
      - recipes/daily-totals.md
      - recipes/upserts.md
      - recipes/quality-checks.md
      - recipes/table-maintenance.md
      - recipes/backfill.md
      - recipes/postgresql.md
      - recipes/warehouse.md
      - recipes/watermark.md
      - recipes/changing-dimensions.md
      - recipes/top-n.md
      - recipes/sketches.md
      - recipes/sessions.md
      - recipes/near-duplicates.md
      - recipes/duplicate-customers.md
      - recipes/embeddings.md
      - recipes/training-set.md
      - recipes/flaky-api.md
      - recipes/labels.md
      - recipes/index-of-chunks.md
      - recipes/images.md
      - recipes/testing.md
      - recipes/debugging.md
      - recipes/schedulers.md
  - Concepts:
      - concepts/how-a-job-runs.md
      - concepts/exactly-once.md
      - concepts/incremental-loads.md
      - concepts/expensive-calls.md
      - concepts/how-masters-agree.md
  - Reference:
      - reference/index.md
      - Generated from the code:
          - reference/api.md
          - reference/cli.md
          - reference/settings.md
      - Writing pipelines:
          - reference/datasets.md
          - reference/expressions.md
          - reference/types.md
          - reference/jobs.md
          - reference/expensive-functions.md
          - reference/cache.md
          - reference/context.md
          - reference/imports.md
          - reference/testing.md
          - reference/resume.md
          - reference/migrating.md
      - Reading and writing:
          - reference/formats.md
          - reference/binary-formats.md
          - reference/inputs.md
          - reference/outputs.md
          - reference/rows.md
          - reference/lakehouse.md
          - reference/loads.md
          - reference/databases.md
          - reference/file-systems.md
          - reference/object-stores.md
          - reference/custom-formats.md
      - Running a cluster:
          - reference/deploy.md
          - reference/ray.md
          - reference/configuration.md
          - reference/scale.md
          - reference/sharing.md
          - reference/web.md
          - reference/operations.md
          - reference/monitoring.md
          - reference/security.md
          - reference/rest.md
      - Failures and coordination:
          - reference/guarantees.md
          - reference/consensus.md
          - reference/locks.md
          - reference/external-locks.md
  - Development: [contributing.md, architecture.md, extending.md, tests.md, benchmarks.md, changelog.md, stability.md]
