/** Tools of the AI SDK as JSON and back, without importing it. Other SDKs' tools are JSON. */

/** A list in the shape of any SDK, or a `ToolSet` of the AI SDK. */
export type Tools = readonly object[] | Record<string, object>;

/** Return the tools' definitions as JSON. A schema may come from zod or from `jsonSchema()`. */
export function toolsAsJson(tools: Tools): Tools {
  if (Array.isArray(tools)) return tools;
  return mapValues(tools, (tool) => {
    const { type, id, args, description, strict, inputExamples, providerOptions } = tool;
    // The node keeps these two from the model. A function as `needsApproval` has no JSON form.
    const needsApproval = typeof tool.needsApproval === "function" ? undefined : tool.needsApproval;
    const flags = { needsApproval, readOnly: tool.readOnly };
    if (type === "provider") return { type, id, args, ...flags };
    const given = typeof tool.inputSchema === "function" ? tool.inputSchema() : tool.inputSchema;
    const standard = given?.["~standard"];
    if (standard && !standard.jsonSchema) {
      throw new TypeError("This schema has no JSON form; wrap it in `zodSchema()` of the AI SDK.");
    }
    const inputSchema =
      standard?.jsonSchema.input({ target: "draft-07" }) ?? given?.jsonSchema ?? given;
    return { description, inputSchema, strict, inputExamples, providerOptions, ...flags };
  });
}

/** A `ToolSet` without `execute`. Its schemas follow standardschema.dev, and accept any input. */
export function toToolSet(tools: object): Record<string, any> {
  return mapValues(tools, (tool) => {
    const schema = () => structuredClone(tool.inputSchema ?? {});
    const standard = {
      version: 1,
      vendor: "contextstore",
      validate: (value: unknown) => ({ value }),
      jsonSchema: { input: schema, output: schema },
    };
    return { ...tool, inputSchema: { "~standard": standard } };
  });
}

function mapValues(tools: object, change: (tool: any) => object): Record<string, any> {
  return Object.fromEntries(Object.entries(tools).map(([name, tool]) => [name, change(tool)]));
}
