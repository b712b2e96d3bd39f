site_name: Context Store
site_description: The backend for an AI chat, with whole histories, live answers, and windows that fit the model
docs_dir: docs
site_dir: site
use_directory_urls: false
theme:
  name: material
  font: false # no fonts from elsewhere: the pages must work offline
  features:
    - navigation.sections
    - content.code.copy
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
extra_css:
  - pages.css
plugins:
  - search
hooks:
  - tools/site_hooks.py
# The pages are also read in the repository, so they use only the Markdown that GitHub shows.
markdown_extensions:
  - tables
  - toc:
      permalink: true
  - pymdownx.highlight
  - pymdownx.superfences
nav:
  - Start:
      - Overview: index.md
      - How it works: how-it-works.md
      - Quick start: using/quickstart.md
  - Build:
      - A chat in Python: clients/python.md
      - A chat in TypeScript: clients/typescript.md
      - Production and deploys: using/production.md
      - More recipes for Python: clients/python-recipes.md
      - More about the AI SDK: clients/ai-sdk.md
      - TypeScript with a provider's SDK: clients/typescript-sdks.md
      - A page without a framework: clients/browser.md
      - A list of chats: clients/lists.md
      - Hosts and browsers: clients/hosts.md
      - Agent frameworks: clients/python-agents.md
      - Retrieval, guards and refusals: using/requests.md
      - Users, teams and staff: using/users.md
      - Usage and limits: using/plans.md
      - Recipes and tests: using/chat.md
      - Moving in: using/moving.md
      - Console: using/console.md
  - Windows:
      - Windows: using/windows.md
      - Policies: using/policies.md
      - Formats and self-hosted models: using/formats.md
      - Search and memory: using/memory.md
  - HTTP:
      - Overview: api/index.md
      - Chats and branches: api/contexts.md
      - Messages and files: api/messages.md
      - Turns: api/turns.md
      - Lists of chats: api/chat-lists.md
      - Accounts and limits: api/accounts.md
      - Streams and pages: api/streams.md
  - Operate:
      - Install on Kubernetes: operating/install.md
      - Kubernetes: operating/kubernetes.md
      - Without Kubernetes: operating/cluster.md
      - Sizing: operating/sizing.md
      - Backups and upgrades: operating/backups.md
      - Archive, SQL and files: operating/archive.md
      - Security and tenants: operating/security.md
      - Privacy: operating/privacy.md
      - Monitoring: operating/monitoring.md
      - Troubleshooting: operating/troubleshooting.md
  - Reference:
      - Promises: promises.md
      - Figures: figures.md
      - Python client: reference/python.md
      - Python adapters: reference/python-frameworks.md
      - TypeScript client: reference/typescript.md
      - HTTP API: reference/http.md
      - Resources: reference/resources.md
      - Settings: reference/settings.md
      - Command line: reference/cli.md
      - Metrics: reference/metrics.md
      - Log events: reference/log-events.md
      - SQL views: reference/sql.md
      - Changelog: changelog.md
  - Extras:
      - The library: using/library.md
      - Adapters for frameworks: clients/frameworks.md
      - The gateway: using/gateway.md
  - Internals:
      - Architecture and rules: internals/architecture.md
      - Testing: internals/testing.md
      - Dependencies: design/dependencies.md
      - Design of windows: design/windows.md
      - Design of turns: design/answers.md
      - Design of storage and the cluster: design/storage.md
validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn
