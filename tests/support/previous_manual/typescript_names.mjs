// Prints the public names of a TypeScript client, as a JSON Schema.
//
//   node typescript_names.mjs CLIENT INSTALLED
//
// CLIENT is the folder of the client. INSTALLED is that of a client with its node_modules.

import { readFileSync } from "node:fs";
import { createRequire } from "node:module";

const [client, installed] = process.argv.slice(2);
// The client's own TypeScript lacks this API.
const ts = createRequire(`${installed}/scripts/`)("typescript");

/** A generic type may have no end of instances. */
const DEPTH_MAX = 12;

const manifest = JSON.parse(readFileSync(`${client}/package.json`, "utf8"));
const entries = Object.entries(manifest.exports).map(([path, files]) => [
  manifest.name + path.slice(1),
  `${client}/${(files.import ?? files).default.replace(/dist\/esm(.*)js$/, "src$1ts")}`,
]);

const options = { strict: true, target: ts.ScriptTarget.ESNext, module: ts.ModuleKind.Preserve };
const host = ts.createCompilerHost(options);
host.resolveModuleNameLiterals = (names, importer) =>
  names.map(({ text }) => {
    // Our types extend those of packages. What those packages import in turn only costs time.
    if (!isOurs(importer)) return { resolvedModule: undefined };
    const from = text.startsWith(".") ? importer : `${installed}/package.json`;
    return ts.resolveModuleName(text, from, options, host);
  });
const roots = entries.map(([, file]) => file);
const program = ts.createProgram(roots, { ...options, types: [] }, host);
const checker = program.getTypeChecker();

const numbers = new Map();
const pending = [];
const modules = entries.map(([name, file]) => [name, describeModule(file)]);
const $defs = {};
for (const [type, depth] of pending) $defs[numbers.get(type)] = describe(type, depth + 1);
console.log(JSON.stringify({ properties: Object.fromEntries(modules), $defs }));

function describeModule(file) {
  const properties = {};
  const module = checker.getSymbolAtLocation(program.getSourceFile(file));
  for (const exported of checker.getExportsOfModule(module)) {
    const isAlias = exported.flags & ts.SymbolFlags.Alias;
    const symbol = isAlias ? checker.getAliasedSymbol(exported) : exported;
    const types = [checker.getDeclaredTypeOfSymbol(symbol), checker.getTypeOfSymbol(symbol)];
    if (isPublic(symbol)) properties[exported.name] = { anyOf: types.map((at) => refer(at, 0)) };
  }
  return { properties };
}

function refer(type, depth) {
  if (!numbers.has(type)) {
    if (depth > DEPTH_MAX) return {};
    numbers.set(type, numbers.size);
    pending.push([type, depth]);
  }
  return { $ref: `#/$defs/${numbers.get(type)}` };
}

function describe(type, depth) {
  const anyOf = (types) => ({ anyOf: types.map((each) => refer(each, depth)) });
  if (type.isStringLiteral()) return { enum: [type.value] };
  if (type.isUnionOrIntersection()) return anyOf(type.types);
  if (type.flags & ts.TypeFlags.Instantiable) {
    return anyOf([checker.getBaseConstraintOfType(type) ?? checker.getUnknownType()]);
  }

  // Of others' types, such as a promise, only the arguments can be ours.
  const isOwn = isDeclaredByUs(type.symbol);
  const inner = isOwn ? [] : (type.typeArguments ?? []);
  const properties = {};
  for (const member of type.getProperties()) {
    if (!isDeclaredByUs(member)) {
      // Some options are inherited or picked from those of the AI SDK.
      if (isOwn || type.objectFlags & ts.ObjectFlags.Mapped) properties[member.name] = {};
    } else if (isPublic(member)) {
      properties[member.name] = refer(checker.getTypeOfSymbol(member), depth);
    }
  }
  const calls = type.getCallSignatures().map((each) => describeCall(each, depth));
  for (const signature of type.getConstructSignatures()) {
    // A manual that calls the constructor has the class's name with a parenthesis.
    calls.push({ properties: { [`${type.symbol?.name}(`]: describeCall(signature, depth) } });
  }
  return { properties, anyOf: [anyOf(inner), ...calls] };
}

function describeCall(signature, depth) {
  const properties = {};
  if (!signature.declaration || !isOurs(signature.declaration.getSourceFile().fileName)) return {};
  for (const [index, parameter] of signature.parameters.entries()) {
    properties[`(argument ${index + 1})`] = refer(checker.getTypeOfSymbol(parameter), depth);
  }
  return { properties: { ...properties, "(result)": refer(signature.getReturnType(), depth) } };
}

function isOurs(file) {
  return file.startsWith(`${client}/src/`);
}

function isDeclaredByUs(symbol) {
  return symbol?.declarations?.some((each) => isOurs(each.getSourceFile().fileName)) ?? false;
}

function isPublic(symbol) {
  const isHidden = (declaration) =>
    ts.getCombinedModifierFlags(declaration) & ts.ModifierFlags.NonPublicAccessibilityModifier ||
    ts.getJSDocTags(declaration).some((tag) => tag.tagName.text === "internal");
  return !/^[#_]/.test(symbol.name) && !symbol.declarations.every(isHidden);
}
