import { invalidArgument, messageOf, WeftError } from "../errors.js";
import { readTextFile } from "./text-file.js";

const REREAD_INTERVAL_MS = 1000;
/** How long a missing, empty or invalid file is assumed to be in the middle of a rotation. */
const ROTATION_GRACE_MS = 5000;

/** Provides the token of each call, and follows changes of the token file. */
export class TokenSource {
    private token: string | undefined;
    private readonly file: string | undefined;
    private readAt = performance.now();
    private unusableSince: number | undefined;

    /** `text` takes precedence over `file`. Throws `INVALID_ARGUMENT` if the one in use holds no token. */
    constructor(
        text: string | undefined,
        file: string | undefined,
        private readonly warn: (message: string) => void,
    ) {
        if (text) {
            this.token = parseToken("the token", text);
        } else if (file) {
            this.file = file;
            this.token = readToken(file);
        }
    }

    get hasFile(): boolean {
        return this.file !== undefined;
    }

    /** Returns the token for a new call. */
    current(): string | undefined {
        if (performance.now() - this.readAt >= REREAD_INTERVAL_MS) this.reread();
        return this.token;
    }

    /** Makes the rejection of the token `sent` retryable if that token has been, or is being, replaced. */
    classify(error: WeftError, sent: string | undefined): WeftError {
        if (error.code !== "UNAUTHENTICATED") return error;
        this.reread();
        const isRotating = this.unusableSince !== undefined && this.readAt - this.unusableSince < ROTATION_GRACE_MS;
        if (this.token === sent && !isRotating) return error;
        // A node also terminates calls in progress when their token expires, so the call may have taken effect.
        return new WeftError(error.code, error.message, { retry: "IF_IDEMPOTENT" });
    }

    private reread(): void {
        if (this.file === undefined) return;
        this.readAt = performance.now();
        try {
            this.token = readToken(this.file);
            this.unusableSince = undefined;
        } catch (error) {
            if (this.unusableSince !== undefined) return;
            this.unusableSince = this.readAt;
            this.warn(`keeping the previous token: ${messageOf(error)}`);
        }
    }
}

function readToken(path: string): string {
    const origin = `the token file ${path}`;
    return parseToken(origin, readTextFile(origin, path));
}

function parseToken(origin: string, text: string): string {
    const token = text.trim();
    if (/^(weft_|eyJ)[!-~]*$/.test(token)) return token;
    const problem = token ? "invalid" : "empty";
    throw invalidArgument(`${origin} is ${problem}; Weft tokens begin with weft_, and JSON Web Tokens with eyJ`);
}
