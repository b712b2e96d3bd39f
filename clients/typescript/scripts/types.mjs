// Writes src/api.ts, the types of the HTTP API, from the OpenAPI document on standard input:
//
//   make generate

import { text } from "node:stream/consumers";

import openapiTS, { astToString } from "openapi-typescript";

/** The types that the client uses. Those that they refer to are added. */
const ROOTS = [
  "AppendResponse",
  "AuditResponse",
  "ContextResponse",
  "ContextsResponse",
  "ErasedResponse",
  "ErasureResponse",
  "FormattedWindow",
  "LeaseResponse",
  "Message",
  "MessageMetadataResponse",
  "MessagesResponse",
  "Profile",
  "PolicyPreviewResponse",
  "Problem",
  "KeyResponse",
  "SearchResponse",
  "ShardMap",
  "StopResponse",
  "TicketResponse",
  "UsageResponse",
  "VersionResponse",
  "WindowResponse",
];

const { components, ...document } = JSON.parse(await text(process.stdin));
const schemas = {};

function keep(name) {
  if (name in schemas) return;
  const schema = (schemas[name] = components.schemas[name]);
  for (const [, other] of JSON.stringify(schema).matchAll(/"#\/components\/schemas\/(\w+)"/g)) {
    keep(other);
  }
}

ROOTS.forEach(keep);
schemas.Part.additionalProperties = true;
const tree = await openapiTS(
  { ...document, paths: {}, components: { schemas } },
  { emptyObjectsUnknown: true, rootTypes: true, rootTypesNoSchemaPrefix: true },
);
process.stdout.write(`/** Types of the HTTP API. scripts/types.mjs makes this file. */\n\n`);
process.stdout.write(astToString(tree));
