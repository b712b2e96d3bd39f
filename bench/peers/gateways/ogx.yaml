# The least that OGX needs for stored responses in front of vLLM.
version: 2
distro_name: bench
apis: [inference, responses, files, tool_runtime, vector_io]
providers:
  inference:
    - provider_id: vllm
      provider_type: remote::vllm
      config:
        base_url: ${env.UPSTREAM}
  responses:
    - provider_id: builtin
      provider_type: inline::builtin
      config:
        persistence:
          responses: {table_name: responses, backend: sql_default}
  files:
    - provider_id: files
      provider_type: inline::localfs
      config:
        storage_dir: ${env.HOME}/files
        metadata_store: {table_name: files_metadata, backend: sql_default}
  tool_runtime: []
  vector_io: []
storage:
  backends:
    kv_default:
      type: kv_sqlite
      db_path: ${env.HOME}/kv.db
    sql_default:
      type: sql_sqlite
      db_path: ${env.HOME}/sql.db
  stores:
    metadata: {namespace: registry, backend: kv_default}
    inference: {table_name: inference_store, backend: sql_default, enabled: false}
    conversations: {table_name: openai_conversations, backend: sql_default}
    prompts: {table_name: prompts, backend: sql_default}
    connectors: {table_name: connectors, backend: sql_default}
server:
  host: 127.0.0.1
