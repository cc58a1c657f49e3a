package weft;

import java.time.Duration;
import java.time.Instant;
import java.util.Map;
import java.util.function.Consumer;
import java.util.stream.Collectors;
import weft.v1.ConfigureGroupRequest;
import weft.v1.ConfigureTopicRequest;
import weft.v1.CreateGroupRequest;
import weft.v1.CreateTopicRequest;
import weft.v1.DescribeGroupRequest;
import weft.v1.DescribeTopicRequest;
import weft.v1.Group;
import weft.v1.GroupDescription;
import weft.v1.GroupSettings;
import weft.v1.StartAt;
import weft.v1.Topic;
import weft.v1.TopicDescription;
import weft.v1.TopicsGrpc;
import weft.v1.TruncateTopicRequest;
import weft.v1.TruncateTopicResponse;
import weft.v1.TruncatedPartition;

/**
 * Creates and describes topics and consumer groups. Created by {@link WeftClient#topics}.
 *
 * <p>Methods block, and throw {@link WeftException}. For other operations, use a generated stub:
 * {@code TopicsGrpc.newBlockingStub(client.channel())}.
 */
public final class TopicAdmin {
  private final ConnectionManager connections;
  private final String namespace;
  private final int timeoutMs;

  TopicAdmin(ConnectionManager connections, int timeoutMs) {
    this.connections = connections;
    this.timeoutMs = timeoutMs;
    namespace = connections.settings.namespace();
  }

  /** Returns a copy whose requests have this timeout instead of the client's request timeout. */
  public TopicAdmin withTimeout(Duration timeout) {
    return new TopicAdmin(connections, Errors.timeoutMs(timeout));
  }

  /** Creates a topic with 8 partitions. Fails with {@code TOPIC_EXISTS} if it exists. */
  public Topic create(String name) {
    return create(name, _ -> {});
  }

  /** Creates a topic with options: {@code create("orders", topic -> topic.setPartitions(16))}. */
  public Topic create(String name, Consumer<CreateTopicRequest.Builder> options) {
    CreateTopicRequest.Builder request =
        CreateTopicRequest.newBuilder().setName(name).setNamespace(namespace);
    options.accept(request);
    return EventLoop.await(
        UnaryCall.atMostOnce(
                connections, TopicsGrpc.getCreateTopicMethod(), request.build(), timeoutMs)
            .start());
  }

  /** Creates a topic unless it exists, and returns it. */
  public Topic ensure(String name) {
    return ensure(name, _ -> {});
  }

  /** Creates a topic with options unless it exists. An existing topic keeps its settings. */
  public Topic ensure(String name, Consumer<CreateTopicRequest.Builder> options) {
    try {
      return create(name, options);
    } catch (WeftException error) {
      if (error.code() != WeftException.Code.TOPIC_EXISTS) {
        throw error;
      }
      return describe(name).getTopic();
    }
  }

  /** Returns a topic with its partitions and groups. Fails with {@code UNKNOWN_TOPIC}. */
  public TopicDescription describe(String name) {
    DescribeTopicRequest request =
        DescribeTopicRequest.newBuilder().setName(name).setNamespace(namespace).build();
    return EventLoop.await(
        UnaryCall.idempotent(connections, TopicsGrpc.getDescribeTopicMethod(), request, timeoutMs)
            .start());
  }

  /**
   * Adds partitions until a topic has this count. Most keys move, so their new events can overtake
   * older ones. Fails with {@code FAILED_PRECONDITION} if the topic is compacted or
   * stores files.
   */
  public Topic setPartitions(String name, int count) {
    ConfigureTopicRequest request =
        ConfigureTopicRequest.newBuilder()
            .setName(name)
            .setNamespace(namespace)
            .setPartitions(Errors.inRange("count", count, 1, 1024))
            .build();
    return EventLoop.await(
        UnaryCall.idempotent(connections, TopicsGrpc.getConfigureTopicMethod(), request, timeoutMs)
            .start());
  }

  /** Deletes all events of a topic. Returns each partition's first retained offset. */
  public Map<Integer, Long> truncate(String name) {
    return truncate(truncation(name, StartAt.START_AT_NOW));
  }

  /** Like {@link #truncate(String)}, but deletes only the events stored before a time. */
  public Map<Integer, Long> truncate(String name, Instant before) {
    return truncate(truncation(name, StartAt.START_AT_TIME).setTimeMs(before.toEpochMilli()));
  }

  /** Like {@link #truncate(String)}, but deletes only one partition's events below an offset. */
  public Map<Integer, Long> truncate(String name, int partition, long offset) {
    return truncate(
        truncation(name, StartAt.START_AT_OFFSET).setPartition(partition).setOffset(offset));
  }

  private TruncateTopicRequest.Builder truncation(String name, StartAt before) {
    return TruncateTopicRequest.newBuilder()
        .setName(name)
        .setNamespace(namespace)
        .setBefore(before);
  }

  private Map<Integer, Long> truncate(TruncateTopicRequest.Builder request) {
    // Repeating NOW could delete events that were published in between.
    UnaryCall<TruncateTopicRequest, TruncateTopicResponse> call =
        request.getBefore() == StartAt.START_AT_NOW
            ? UnaryCall.atMostOnce(
                connections, TopicsGrpc.getTruncateTopicMethod(), request.build(), timeoutMs)
            : UnaryCall.idempotent(
                connections, TopicsGrpc.getTruncateTopicMethod(), request.build(), timeoutMs);
    return EventLoop.await(call.start()).getPartitionsList().stream()
        .collect(
            Collectors.toUnmodifiableMap(
                TruncatedPartition::getPartition, TruncatedPartition::getStartOffset));
  }

  /** Creates a consumer group. Fails with {@code FAILED_PRECONDITION} if it exists. */
  public Group createGroup(String topic, String group) {
    return createGroup(topic, group, _ -> {});
  }

  /**
   * Creates a group with options: {@code group -> group.getSettingsBuilder().setMaxDeliveries(5)}.
   */
  public Group createGroup(
      String topic, String group, Consumer<CreateGroupRequest.Builder> options) {
    CreateGroupRequest.Builder request =
        CreateGroupRequest.newBuilder().setTopic(topic).setGroup(group).setNamespace(namespace);
    options.accept(request);
    return EventLoop.await(
        UnaryCall.atMostOnce(
                connections, TopicsGrpc.getCreateGroupMethod(), request.build(), timeoutMs)
            .start());
  }

  /**
   * Changes the given settings of a group, whose consumers stay connected: {@code settings ->
   * settings.setPaused(true)}. Fails with {@code UNKNOWN_GROUP}.
   */
  public Group configureGroup(String topic, String group, Consumer<GroupSettings.Builder> changes) {
    return changeGroup(topic, group, false, changes);
  }

  /** With {@code widenOnly}, the group keeps a wider filter and a longer ack deadline. */
  Group changeGroup(
      String topic, String group, boolean widenOnly, Consumer<GroupSettings.Builder> changes) {
    ConfigureGroupRequest.Builder request =
        ConfigureGroupRequest.newBuilder().setTopic(topic).setGroup(group).setNamespace(namespace);
    request.setWidenOnly(widenOnly);
    changes.accept(request.getSettingsBuilder());
    return EventLoop.await(
        UnaryCall.idempotent(
                connections, TopicsGrpc.getConfigureGroupMethod(), request.build(), timeoutMs)
            .start());
  }

  /** Returns a consumer group with its progress and members. Fails with {@code UNKNOWN_GROUP}. */
  public GroupDescription describeGroup(String topic, String group) {
    DescribeGroupRequest request =
        DescribeGroupRequest.newBuilder()
            .setTopic(topic)
            .setGroup(group)
            .setNamespace(namespace)
            .build();
    return EventLoop.await(
        UnaryCall.idempotent(connections, TopicsGrpc.getDescribeGroupMethod(), request, timeoutMs)
            .start());
  }
}
