// Compiles the package. npm runs this when it packs the directory or installs from it, but does not install the
// compiler first, so a fresh clone needs that step here.
import { execFileSync, execSync } from "node:child_process";
import { existsSync, rmSync } from "node:fs";
import { join } from "node:path";
import process from "node:process";

const root = join(import.meta.dirname, "..");
const compiler = join(root, "node_modules/typescript/bin/tsc");
// Standard output belongs to npm, which prints the tarball's name there.
const options = { cwd: root, stdio: ["ignore", 2, 2] };

if (!existsSync(compiler)) {
    execSync("npm ci --prefix . --global=false --dry-run=false --include=dev --ignore-scripts --no-audit", options);
}
rmSync(join(root, "dist"), { recursive: true, force: true });
// Type checking doubles the time of an install, and ci.sh does it.
execFileSync(process.execPath, [compiler, "--noCheck"], options);
