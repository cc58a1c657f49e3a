// Protobuf primitives for the messages that are handled once per event. The generated code uses reflection, which
// costs several times as much.

import { WeftError } from "../errors.js";

const SCRATCH_BYTES = 64 * 1024;

export function varintSize(value: number): number {
    let size = 1;
    for (let rest = value; rest >= 0x80; rest = Math.floor(rest / 0x80)) size++;
    return size;
}

/** The size of a length-delimited field whose number is below 16. */
export function fieldSize(length: number): number {
    return 1 + varintSize(length) + length;
}

/** Appends fields to a buffer that grows as needed. */
export class WireWriter {
    private buffer: Buffer;
    private position = 0;

    constructor(private readonly initial = Buffer.allocUnsafeSlow(SCRATCH_BYTES)) {
        this.buffer = initial;
    }

    reset(): void {
        this.buffer = this.initial;
        this.position = 0;
    }

    /** Writes a non-negative safe integer. */
    varint(value: number): void {
        this.reserve(8);
        let rest = value;
        while (rest >= 0x80) {
            this.buffer[this.position++] = (rest & 0x7f) | 0x80;
            rest = Math.floor(rest / 0x80);
        }
        this.buffer[this.position++] = rest;
    }

    integer(field: number, value: number): void {
        this.varint(field << 3);
        if (value >= 0) return this.varint(value);
        this.reserve(10);
        for (let rest = BigInt.asUintN(64, BigInt(value)); rest > 0n; rest >>= 7n) {
            this.buffer[this.position++] = Number(rest & 0x7fn) | (rest >= 0x80n ? 0x80 : 0);
        }
    }

    /** Starts a length-delimited field. The caller writes `length` bytes next. */
    begin(field: number, length: number): void {
        this.varint((field << 3) | 2);
        this.varint(length);
    }

    bytes(field: number, value: string | Uint8Array): void {
        if (typeof value === "string") {
            const length = Buffer.byteLength(value);
            this.begin(field, length);
            this.reserve(length);
            this.position += this.buffer.write(value, this.position);
        } else {
            this.begin(field, value.length);
            this.raw(value);
        }
    }

    raw(value: Uint8Array): void {
        this.reserve(value.length);
        this.buffer.set(value, this.position);
        this.position += value.length;
    }

    /** The bytes written so far, which the next `reset` invalidates. */
    view(): Buffer {
        return this.buffer.subarray(0, this.position);
    }

    /** Returns the bytes written so far, and resets the writer. */
    take(): Buffer {
        let taken = this.view();
        if (this.buffer === this.initial) {
            const copy = Buffer.allocUnsafe(this.position);
            copy.set(taken);
            taken = copy;
        }
        this.reset();
        return taken;
    }

    private reserve(bytes: number): void {
        const needed = this.position + bytes;
        if (needed <= this.buffer.length) return;
        const grown = Buffer.allocUnsafeSlow(needed + (needed >>> 3));
        grown.set(this.view());
        this.buffer = grown;
    }
}

/** Reads fields from a buffer. Throws `CORRUPT` instead of reading past its end. */
export class WireReader {
    position = 0;

    constructor(readonly buffer: Buffer) {}

    /** Reads an integer, which is exact below 2^53. */
    varint(): number {
        let value = 0;
        for (let scale = 1; ; scale *= 0x80) {
            const byte = this.buffer[this.position++];
            if (byte === undefined) throw malformed();
            value += (byte & 0x7f) * scale;
            if (byte < 0x80) return value;
        }
    }

    uint64(): bigint {
        const start = this.position;
        const value = this.varint();
        if (value <= Number.MAX_SAFE_INTEGER) return BigInt(value);
        const bytes = this.buffer.subarray(start, this.position);
        return bytes.reduceRight((exact, byte) => (exact << 7n) | BigInt(byte & 0x7f), 0n);
    }

    int64(): number {
        const start = this.position;
        const value = this.varint();
        if (value <= Number.MAX_SAFE_INTEGER) return value;
        this.position = start;
        return Number(BigInt.asIntN(64, this.uint64()));
    }

    /** Reads the length of a field, and returns the position at which the field ends. */
    fieldEnd(): number {
        const length = this.varint();
        if (length > this.buffer.length - this.position) throw malformed();
        return this.position + length;
    }

    bytes(): Buffer {
        const end = this.fieldEnd();
        const value = this.buffer.subarray(this.position, end);
        this.position = end;
        return value;
    }

    string(): string {
        const end = this.fieldEnd();
        const value = this.buffer.toString("utf8", this.position, end);
        this.position = end;
        return value;
    }

    skip(tag: number): void {
        const wireType = tag & 7;
        if (wireType === 0) this.varint();
        else if (wireType === 1) this.position += 8;
        else if (wireType === 2) this.position = this.fieldEnd();
        else if (wireType === 5) this.position += 4;
        else throw malformed();
    }
}

function malformed(): WeftError {
    return new WeftError("CORRUPT", "the node sent a message that is not valid protobuf");
}
