import { type Member, MemberState } from "../generated/weft/v1/cluster_pb.js";
import { tryParseAddress } from "./address.js";
import { shuffled } from "./endpoints.js";

/** Messages of the member stream, about 10 seconds, before a client first returns to its zone. */
const RETURN_MESSAGES = 20;
/** Each attempt interrupts the client's streams, and the advertised addresses may be unreachable. */
const BACKOFF_FACTOR = 8;
/** Bounds the delay that unreachable addresses add to a connection. */
const ADDRESSES_TRIED_MAX = 2;

/** Decides when a client leaves its node for one in its own zone. */
export class ZonePreference {
    private addresses: string[] = [];
    private messagesLeft = 0;
    private interval = RETURN_MESSAGES;

    learn(zone: string, members: readonly Member[]): void {
        this.addresses = members
            .filter((member) => zone !== "" && member.zone === zone && member.state === MemberState.ALIVE)
            .flatMap((member) => tryParseAddress(member.clientAddress)?.target ?? []);
    }

    firstChoices(): string[] {
        return shuffled(this.addresses).slice(0, ADDRESSES_TRIED_MAX);
    }

    /** Counts a message from the node at `address`, and returns whether to leave that node. */
    shouldLeave(address: string): boolean {
        if (this.addresses.length === 0 || this.addresses.includes(address)) {
            this.messagesLeft = this.interval = RETURN_MESSAGES;
            return false;
        }
        if (this.messagesLeft-- > 0) return false;
        this.interval *= BACKOFF_FACTOR;
        this.messagesLeft = this.interval;
        return true;
    }
}
