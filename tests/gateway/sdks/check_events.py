"""`check_events.py FILE`: validates a JSON list of events with the schemas of Open Responses."""

import json
import sys
from importlib.resources import files
from pathlib import Path

from jsonschema import Draft202012Validator

spec = json.loads(files("llm_comply").joinpath("specs/openresponses.json").read_text())
names = {
    kind: name
    for name, schema in spec["components"]["schemas"].items()
    if name.endswith("StreamingEvent")
    for kind in schema["properties"]["type"]["enum"]
}
for event in json.loads(Path(sys.argv[1]).read_text()):
    schema = {**spec, "$ref": f"#/components/schemas/{names[event['type']]}"}
    Draft202012Validator(schema).validate(event)
