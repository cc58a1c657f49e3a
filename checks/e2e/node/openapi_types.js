// Generates TypeScript from a node's OpenAPI document and compiles a client against it: node openapi_types.js NODE
//
// Prints {"case", "passed", "why"}.
const fs = require("fs");
const os = require("os");
const path = require("path");
const { default: generate, astToString } = require("openapi-typescript");
const ts = require("typescript");

const CLIENT = `
import type { operations } from "./weft";

type Json<Id extends keyof operations> =
  operations[Id]["responses"] extends { 200: { content: { "application/json": infer Body } } } ? Body : never;

export const tokens = (polled: Json<"NextEvents">): string[] => polled.events.map((delivery) => delivery.token);
export const offsets = (page: Json<"ObserveEvents">): string[] => page.map((event) => event.weftoffset);
export const partition = (result: Json<"PublishEvents">): number => ("results" in result ? -1 : result.partition);
export const size = (upload: Json<"DescribeUpload">): number => upload.file?.size ?? upload.offset;
// @ts-expect-error A response has only its documented members.
export const missing = (polled: Json<"NextEvents">) => polled.missing;
`;

async function compile(directory) {
  const response = await fetch(`http://${process.argv[2]}/v1/openapi.json`);
  fs.writeFileSync(path.join(directory, "weft.ts"), astToString(await generate(await response.json())));
  fs.writeFileSync(path.join(directory, "client.ts"), CLIENT);
  const options = { strict: true, noEmit: true, skipLibCheck: true, lib: ["lib.es5.d.ts"], types: [] };
  const errors = ts.getPreEmitDiagnostics(ts.createProgram([path.join(directory, "client.ts")], options));
  return errors.map((error) => ts.flattenDiagnosticMessageText(error.messageText, "\n")).join("\n");
}

async function main() {
  const directory = fs.mkdtempSync(path.join(os.tmpdir(), "weft-openapi-"));
  const why = await compile(directory).catch(String);
  fs.rmSync(directory, { recursive: true });
  console.log(JSON.stringify({ case: "generated TypeScript compiles", passed: !why, why }));
}

main();
