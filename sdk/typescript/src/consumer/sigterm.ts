// Delays the default action of SIGTERM until the consumers have finished their jobs.

/** A consumer that is running, and the steps that stop it. */
export interface RunningWorker {
    finishJobs(): Promise<void>;
    closeClient(): Promise<void>;
}

const workers = new Set<RunningWorker>();
let terminating: Promise<void> | undefined;
let isReceived = false;

/** Whether a SIGTERM has arrived while a consumer ran, even if the application handled it. */
export function isSigtermReceived(): boolean {
    return isReceived;
}

export function addWorker(worker: RunningWorker): void {
    if (workers.size === 0 && !terminating) process.prependOnceListener("SIGTERM", onSignal);
    workers.add(worker);
}

export function removeWorker(worker: RunningWorker): void {
    if (workers.delete(worker) && workers.size === 0) process.off("SIGTERM", onSignal);
}

/** Keeps the code after a stopped worker from running, as the signal would have. Process 1 survives the signal. */
export async function waitIfTerminating(): Promise<void> {
    await terminating;
}

/** Runs first, and is already removed, so that libraries which also defer to other listeners do not see it. */
function onSignal(): void {
    isReceived = true;
    if (process.listenerCount("SIGTERM") > signalExitListeners()) return;
    terminating = terminate([...workers]);
    // signal-exit ends the process if it finds no other listener during this signal.
    const placeholder = (): void => undefined;
    process.on("SIGTERM", placeholder);
    setImmediate(() => process.off("SIGTERM", placeholder));
}

/** Counts the listeners of the package signal-exit, in versions 3 and 4. They only run hooks, and do not handle the signal. */
function signalExitListeners(): number {
    const emitters: unknown[] = [
        Reflect.get(process, "__signal_exit_emitter__"),
        Reflect.get(globalThis, Symbol.for("signal-exit emitter")),
    ];
    const counts = emitters.map((emitter) => (emitter as { count?: number } | undefined)?.count ?? 0);
    return counts.reduce((sum, count) => sum + count);
}

async function terminate(running: RunningWorker[]): Promise<void> {
    await Promise.allSettled(running.map((worker) => worker.finishJobs()));
    await Promise.allSettled(running.map((worker) => worker.closeClient()));
    // signal-exit runs its hooks and removes its listener now. It would see the real signal only after the application had resumed.
    process.emit("SIGTERM", "SIGTERM");
    process.kill(process.pid, "SIGTERM");
    terminating = undefined;
}
