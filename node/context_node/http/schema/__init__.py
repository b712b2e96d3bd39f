"""The types of the HTTP API's requests and responses, and the code that parses requests into
them."""
