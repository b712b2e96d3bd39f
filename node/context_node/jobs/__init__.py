"""Work that runs in the background, beside the requests.

- `archive`: copies histories to Postgres, and reads them back.
- `backup`: makes, checks and prunes backups in object storage.
- `summaries`: calls a model or a webhook for the policies `summarize` and `webhook`.
- `embeddings`: computes the vectors for search by meaning.
"""
