// Generates src/generated from the public .proto files. With --check, only verifies that it is current.
import { execFileSync } from "node:child_process";
import { createHash } from "node:crypto";
import { readdirSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import process from "node:process";

const GENERATORS = ["@bufbuild/buf@1.76.0", "@bufbuild/protoc-gen-es@2.17.0"];

const root = join(import.meta.dirname, "..");
const protos = join(root, "../../proto/proto");
const output = join(root, "src/generated");
const digestFile = join(output, "sources.sha256");

function digest() {
    const hash = createHash("sha256");
    for (const directory of [join(protos, "weft/v1"), join(output, "weft/v1")]) {
        for (const name of readdirSync(directory).sort()) {
            hash.update(name).update(readFileSync(join(directory, name)));
        }
    }
    return `${hash.digest("hex")}\n`;
}

if (!process.argv.includes("--check")) {
    const plugin = { local: "protoc-gen-es", out: output, opt: ["target=ts", "import_extension=js"] };
    const template = JSON.stringify({ version: "v2", plugins: [plugin] });
    const packages = GENERATORS.map((name) => `--package=${name}`);
    const command = ["buf", "generate", "--template", template, "--path", "weft/v1"];
    rmSync(output, { recursive: true, force: true });
    execFileSync("npm", ["exec", "--yes", ...packages, "--", ...command], { cwd: protos, stdio: "inherit" });
    writeFileSync(digestFile, digest());
} else if (readFileSync(digestFile, "utf8") !== digest()) {
    process.stderr.write("src/generated is out of date; run `npm run generate` in sdk/typescript\n");
    process.exitCode = 1;
}
