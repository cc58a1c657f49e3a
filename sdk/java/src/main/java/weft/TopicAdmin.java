package weft;

import java.time.Duration;
import java.util.function.Consumer;
import weft.v1.CreateGroupRequest;
import weft.v1.CreateTopicRequest;
import weft.v1.DescribeGroupRequest;
import weft.v1.DescribeTopicRequest;
import weft.v1.Group;
import weft.v1.GroupDescription;
import weft.v1.Topic;
import weft.v1.TopicDescription;
import weft.v1.TopicsGrpc;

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
    return create(name, request -> {});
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
    return ensure(name, request -> {});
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

  /** Creates a consumer group. Fails with {@code FAILED_PRECONDITION} if it exists. */
  public Group createGroup(String topic, String group) {
    return createGroup(topic, group, request -> {});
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
