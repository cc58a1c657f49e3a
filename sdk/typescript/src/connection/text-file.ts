import { readFileSync } from "node:fs";

import { invalidArgument, messageOf } from "../errors.js";

const UTF_8 = new TextDecoder("utf-8", { fatal: true });

/** Reads a UTF-8 file, without its byte order mark. Throws `INVALID_ARGUMENT` with a message that starts with `name`. */
export function readTextFile(name: string, path: string): string {
    let content: Buffer;
    try {
        content = readFileSync(path);
    } catch (error) {
        throw invalidArgument(`${name} cannot be read: ${messageOf(error)}`);
    }
    try {
        return UTF_8.decode(content);
    } catch {
        throw invalidArgument(`${name} is not valid UTF-8; save it as UTF-8`);
    }
}
