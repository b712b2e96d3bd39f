// Writes src/api.ts, the types of the HTTP API, from the OpenAPI document on standard input:
//
//   make generate

import { text } from "node:stream/consumers";

import openapiTS, { astToString } from "openapi-typescript";

/** The types that the client uses. Those that they refer to are added. */
const ROOTS = [
  "AccountUsageResponse",
  "AppendResponse",
  "AuditResponse",
  "ChatChangesResponse",
  "ChatListResponse",
  "UserMergeResponse",
  "ContextResponse",
  "ContextsResponse",
  "ErasedResponse",
  "ErasureResponse",
  "FormattedWindow",
  "Message",
  "MessageMetadataResponse",
  "MessagesResponse",
  "Passage",
  "Profile",
  "Refusal",
  "PolicyPreviewResponse",
  "Problem",
  "KeyResponse",
  "SearchResponse",
  "ShardMap",
  "StopResponse",
  "TakeoversResponse",
  "TicketResponse",
  "UiPageResponse",
  "TurnResponse",
  "LiveStatus",
  "Progress",
  "UsageResponse",
  "RewriteResponse",
  "VersionResponse",
  "WindowResponse",
];

/** Undoes what the document does for the generators of other languages. */
function restore(name, value) {
  if (name === "format" && ["int64", "double"].includes(value)) return undefined;
  if (value?.["x-anyOf"]) return { description: value.description, anyOf: value["x-anyOf"] };
  if (value?.["x-prefixItems"]) return { ...value, prefixItems: value["x-prefixItems"] };
  return value;
}

const { components, ...document } = JSON.parse(await text(process.stdin), restore);
const schemas = {};

function keep(name) {
  if (name in schemas) return;
  const schema = (schemas[name] = components.schemas[name]);
  for (const [, other] of JSON.stringify(schema).matchAll(/"#\/components\/schemas\/(\w+)"/g)) {
    keep(other);
  }
}

ROOTS.forEach(keep);
const tree = await openapiTS(
  { ...document, paths: {}, components: { schemas } },
  { emptyObjectsUnknown: true, rootTypes: true, rootTypesNoSchemaPrefix: true },
);
process.stdout.write(`/** Types of the HTTP API. scripts/types.mjs makes this file. */\n\n`);
// The generator indents a description's later lines, which Markdown would show as a block of code.
process.stdout.write(astToString(tree).replaceAll(/^( *\*) {5}/gm, "$1 "));
