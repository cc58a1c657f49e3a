// A local cluster for an application's tests, and a fake delivery for those that need none.

import { spawn } from "node:child_process";
import { randomInt } from "node:crypto";

import { Deferred, waitAtMost } from "./async.js";
import { type Client, connect } from "./client.js";
import type { ConnectOptions } from "./connection/options.js";
import { checkInteger, WeftError } from "./errors.js";

export { type FakeDelivery, fakeDelivery, type FakeDeliveryOptions, type Settlement } from "./fake-delivery.js";

const PORT_ATTEMPTS = 10;
const OUTPUT_LENGTH_MAX = 64 * 1024;
const STOP_MS = 10_000;

/** `weft dev` has exited before it was ready. */
class ExitError extends WeftError {}

/** Options of {@link startDevCluster}. */
export interface DevClusterOptions {
    /** 1 to 9. Defaults to 1. */
    nodes?: number;
    /** The `weft` executable. Defaults to `WEFT_BIN`, then to `weft` on the `PATH`. */
    binary?: string;
    /** Enables TLS with a generated CA. */
    tls?: boolean;
    /** Enables access control with a generated administrator token. */
    access?: boolean;
    /** How long to wait for the cluster, in milliseconds. Defaults to 60,000. */
    timeoutMs?: number;
}

/** A running `weft dev` process, whose data is deleted when it stops. */
export interface DevCluster extends AsyncDisposable {
    /** The client address of each node. */
    readonly servers: string[];
    /** With `access`, the administrator token. */
    readonly token: string | undefined;
    /** With `tls`, the path of the CA certificate. */
    readonly tlsCa: string | undefined;
    /** Connects a client, which `stop` closes. */
    connect(options?: ConnectOptions): Promise<Client>;
    stop(): Promise<void>;
}

/**
 * Starts `weft dev` on free ports, and waits until it is ready.
 *
 * @example
 * const cluster = await startDevCluster();
 * const client = await cluster.connect();
 * after(() => cluster.stop());
 */
export async function startDevCluster(options: DevClusterOptions = {}): Promise<DevCluster> {
    for (let attempt = 1; ; attempt++) {
        try {
            // The range is below the ephemeral ports, which outgoing connections could take at any time.
            return await startAt(randomInt(100, 320) * 100 + randomInt(10), options);
        } catch (error) {
            // Another process may have taken a port.
            if (!(error instanceof ExitError) || attempt === PORT_ATTEMPTS) throw error;
        }
    }
}

async function startAt(port: number, options: DevClusterOptions): Promise<DevCluster> {
    const nodes = checkInteger("nodes", options.nodes ?? 1, 1, 9);
    const binary = options.binary ?? (process.env.WEFT_BIN || "weft");
    const flags = [...(options.tls ? ["--tls"] : []), ...(options.access ? ["--access"] : [])];
    const env = Object.fromEntries(Object.entries(process.env).filter(([name]) => !name.startsWith("WEFT_")));
    const child = spawn(binary, ["dev", "--nodes", `${nodes}`, "--port", `${port}`, ...flags], {
        env,
        stdio: ["ignore", "pipe", "pipe"],
    });
    const terminate = () => void child.kill("SIGTERM");
    process.once("exit", terminate);

    const started = new Deferred();
    const exited = new Deferred();
    let output = "";
    let isRunning = false;
    for (const stream of [child.stdout, child.stderr]) {
        stream.setEncoding("utf8").on("data", (text: string) => {
            if (output.length < OUTPUT_LENGTH_MAX) output += text;
            isRunning ||= output.includes("The cluster is running");
            if (isRunning) started.resolve();
        });
    }
    child.on("error", (error) => (output += `${error.message}; set WEFT_BIN to the path of the weft executable`));
    child.on("close", () => {
        process.off("exit", terminate);
        started.resolve();
        exited.resolve();
    });

    const clients: Client[] = [];
    const stop = async () => {
        await Promise.allSettled(clients.splice(0).map((client) => client.close()));
        terminate();
        await waitAtMost(STOP_MS, exited.promise);
        child.kill("SIGKILL");
        await exited.promise;
    };
    await waitAtMost(options.timeoutMs ?? 60_000, started.promise);
    if (!isRunning) {
        const Failure = child.exitCode === null ? WeftError : ExitError;
        await stop();
        throw new Failure("NOT_READY", `weft dev did not start: ${output.trim() || "no output"}`);
    }

    const servers = Array.from({ length: nodes }, (_, index) => `127.0.0.1:${port + 10 * index}`);
    const token = /WEFT_TOKEN=(\S+)/.exec(output)?.[1];
    const tlsCa = /must trust the CA in (.+):$/m.exec(output)?.[1];
    // The scheme and the empty token keep the environment's settings for another cluster from applying.
    const defaults = {
        servers: servers.map((server) => `${tlsCa ? "https" : "http"}://${server}`),
        token: token ?? "",
        tls: { ca: tlsCa, cert: "", key: "" },
    };
    const connectClient = async (overrides: ConnectOptions = {}) => {
        const client = await connect({ ...defaults, ...overrides });
        clients.push(client);
        return client;
    };
    return { servers, token, tlsCa, connect: connectClient, stop, [Symbol.asyncDispose]: stop };
}
