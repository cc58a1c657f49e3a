// Command sarama creates a topic, writes numbers to it and consumes them in a group, until it gets SIGTERM.
//
// Usage: sarama BOOTSTRAP TOPIC VERSION oldest|newest. It prints a line of JSON for each acknowledged and each consumed record.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"os/signal"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/IBM/sarama"
)

const (
	partitions   = 3
	sendInterval = 40 * time.Millisecond
)

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	defer stop()
	if err := run(ctx, strings.Split(os.Args[1], ","), os.Args[2], os.Args[3], os.Args[4]); err != nil {
		log.Fatal(err)
	}
}

func run(ctx context.Context, brokers []string, topic, version, firstOffset string) (err error) {
	config := sarama.NewConfig()
	// A synchronous producer requires this.
	config.Producer.Return.Successes = true
	if firstOffset == "oldest" {
		config.Consumer.Offsets.Initial = sarama.OffsetOldest
	}
	if version != "default" {
		if config.Version, err = sarama.ParseKafkaVersion(version); err != nil {
			return err
		}
	}
	// Without negotiation, sarama sends the API versions of config.Version, whether or not the broker lists them.
	config.ApiVersionsRequest = config.Version.IsAtLeast(sarama.DefaultVersion)
	if err := createTopic(brokers, topic, config); err != nil {
		return err
	}
	producer, err := sarama.NewSyncProducer(brokers, config)
	if err != nil {
		return err
	}
	go produce(ctx, producer, topic)

	group, err := sarama.NewConsumerGroup(brokers, topic, config)
	if err != nil {
		return err
	}
	for ctx.Err() == nil {
		if err := group.Consume(ctx, []string{topic}, printer{}); err != nil {
			log.Print(err)
			time.Sleep(time.Second)
		}
	}
	return group.Close()
}

// createTopic also makes the other requests that admin programs start with.
func createTopic(brokers []string, topic string, config *sarama.Config) error {
	admin, err := sarama.NewClusterAdmin(brokers, config)
	if err != nil {
		return err
	}
	defer admin.Close()
	if err := admin.CreateTopic(topic, &sarama.TopicDetail{NumPartitions: partitions, ReplicationFactor: 1}, false); err != nil {
		return err
	}
	if _, err := admin.ListTopics(); err != nil {
		return err
	}
	if _, err := admin.ListConsumerGroups(); err != nil {
		return err
	}
	_, err = admin.DescribeConsumerGroups([]string{topic})
	return err
}

func produce(ctx context.Context, producer sarama.SyncProducer, topic string) {
	for number := 0; ctx.Err() == nil; number++ {
		value := sarama.StringEncoder(strconv.Itoa(number))
		partition, offset, err := producer.SendMessage(&sarama.ProducerMessage{Topic: topic, Key: value, Value: value})
		if err != nil {
			// sarama retries for only 300 ms.
			log.Print(err)
		} else {
			report("acknowledged", partition, offset, string(value))
		}
		time.Sleep(sendInterval)
	}
}

func report(event string, partition int32, offset int64, value string) {
	fmt.Printf(`{"event":%q,"partition":%d,"offset":%d,"value":%q}`+"\n", event, partition, offset, value)
}

type printer struct{}

func (printer) Setup(sarama.ConsumerGroupSession) error   { return nil }
func (printer) Cleanup(sarama.ConsumerGroupSession) error { return nil }

func (printer) ConsumeClaim(session sarama.ConsumerGroupSession, claim sarama.ConsumerGroupClaim) error {
	for message := range claim.Messages() {
		report("consumed", message.Partition, message.Offset, string(message.Value))
		session.MarkMessage(message, "")
	}
	return nil
}
