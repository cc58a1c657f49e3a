import type { Connection } from "../connection/connection.js";
import { Ack } from "../generated/weft/v1/events_pb.js";
import { ProducerSession, type SessionSettings } from "./session.js";

/** Starts the sessions of a client's producers. Unnamed producers with equal settings share one. */
export class SessionPool {
    private readonly shared = new Map<string, ProducerSession>();

    constructor(readonly connection: Connection) {}

    /** Returns a session that takes events. `previous` is the producer's last one, which has ended. */
    acquire(settings: SessionSettings, previous: ProducerSession | undefined): ProducerSession {
        // With "handled", events that wait for a slow consumer would fill the send window of all producers.
        if (settings.name || settings.ack === Ack.HANDLED) {
            return new ProducerSession(this.connection, settings, previous?.finished.promise);
        }
        const key = JSON.stringify(settings);
        const latest = this.shared.get(key);
        if (latest && !latest.endReason) return latest;

        const session = new ProducerSession(this.connection, settings, (latest ?? previous)?.finished.promise);
        this.shared.set(key, session);
        void session.finished.promise.then(() => {
            if (this.shared.get(key) === session) this.shared.delete(key);
        });
        return session;
    }
}
