package weft;

import java.util.List;
import java.util.OptionalLong;
import weft.v1.Handled;

/**
 * The acknowledgement of one published event.
 *
 * @param partition the partition that stores the event
 * @param offset the event's offset; empty for a delayed event and with {@link AckLevel#ACCEPTED}
 * @param ticket the ID of a delayed event
 * @param ack the level that was reached
 * @param duplicate whether the event was already stored, by a retry or under the same ID
 * @param handled with {@link AckLevel#HANDLED}, the outcome in each consumer group
 */
public record PublishReceipt(
    int partition,
    OptionalLong offset,
    OptionalLong ticket,
    AckLevel ack,
    boolean duplicate,
    List<Handled> handled) {}
