// Command client runs one job with franz-go. ../README.md describes the jobs.
package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"fmt"
	"log"
	"os"
	"strings"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/sasl/oauth"
	"github.com/twmb/franz-go/pkg/sasl/plain"
	"github.com/twmb/franz-go/pkg/sasl/scram"
)

type job struct {
	Action    string
	Bootstrap string
	Topic     string
	Group     string
	Count     int
	Batches   map[string][][2]string
	Security  *security
}

type security struct {
	Mechanism   string
	CA          string
	User        string
	Token       string
	Certificate string
	Key         string
}

var codecs = map[string]kgo.CompressionCodec{
	"gzip":   kgo.GzipCompression(),
	"snappy": kgo.SnappyCompression(),
	"lz4":    kgo.Lz4Compression(),
	"zstd":   kgo.ZstdCompression(),
}

func main() {
	var request job
	if err := json.Unmarshal([]byte(os.Args[1]), &request); err != nil {
		log.Fatal(err)
	}
	actions := map[string]func(context.Context, job) error{"produce": produce, "consume": consume, "transact": transact}
	if err := actions[request.Action](context.Background(), request); err != nil {
		log.Fatal(err)
	}
}

func produce(ctx context.Context, request job) error {
	for name, pairs := range request.Batches {
		var options []kgo.Opt
		if codec, ok := codecs[name]; ok {
			options = append(options, kgo.ProducerBatchCompression(codec))
		}
		client, err := connect(request, options...)
		if err != nil {
			return err
		}
		var records []*kgo.Record
		for _, pair := range pairs {
			records = append(records, &kgo.Record{Topic: request.Topic, Key: []byte(pair[0]), Value: []byte(pair[1])})
		}
		err = client.ProduceSync(ctx, records...).FirstErr()
		client.Close()
		if err != nil {
			return err
		}
	}
	return nil
}

func consume(ctx context.Context, request job) error {
	client, err := connect(request, kgo.ConsumerGroup(request.Group), kgo.ConsumeTopics(request.Topic))
	if err != nil {
		return err
	}
	defer client.Close()
	for remaining := request.Count; remaining > 0; {
		fetches := client.PollFetches(ctx)
		if err := fetches.Err(); err != nil {
			return err
		}
		for _, record := range fetches.Records() {
			fmt.Printf("%s %s\n", record.Key, record.Value)
			remaining--
		}
	}
	return client.CommitUncommittedOffsets(ctx)
}

func transact(ctx context.Context, request job) error {
	client, err := connect(request, kgo.TransactionalID(request.Topic))
	if err != nil {
		return err
	}
	defer client.Close()
	for _, value := range []string{"first", "aborted", "second", "aborted"} {
		if err := client.BeginTransaction(); err != nil {
			return err
		}
		record := &kgo.Record{Topic: request.Topic, Key: []byte("key"), Value: []byte(value)}
		if err := client.ProduceSync(ctx, record).FirstErr(); err != nil {
			return err
		}
		if err := client.EndTransaction(ctx, kgo.TransactionEndTry(value != "aborted")); err != nil {
			return err
		}
	}
	return nil
}

func connect(request job, options ...kgo.Opt) (*kgo.Client, error) {
	options = append(options,
		kgo.SeedBrokers(strings.Split(request.Bootstrap, ",")...),
		kgo.WithLogger(kgo.BasicLogger(os.Stderr, kgo.LogLevelWarn, nil)),
	)
	if request.Security == nil {
		return kgo.NewClient(options...)
	}

	ca, err := os.ReadFile(request.Security.CA)
	if err != nil {
		return nil, err
	}
	config := &tls.Config{RootCAs: x509.NewCertPool()}
	config.RootCAs.AppendCertsFromPEM(ca)
	user := scram.Auth{User: request.Security.User, Pass: request.Security.Token}
	switch request.Security.Mechanism {
	case "CERTIFICATE":
		certificate, err := tls.LoadX509KeyPair(request.Security.Certificate, request.Security.Key)
		if err != nil {
			return nil, err
		}
		config.Certificates = []tls.Certificate{certificate}
	case "PLAIN":
		options = append(options, kgo.SASL(plain.Auth{User: "token", Pass: request.Security.Token}.AsMechanism()))
	case "SCRAM-SHA-256":
		options = append(options, kgo.SASL(user.AsSha256Mechanism()))
	case "SCRAM-SHA-512":
		options = append(options, kgo.SASL(user.AsSha512Mechanism()))
	default:
		options = append(options, kgo.SASL(oauth.Auth{Token: request.Security.Token}.AsMechanism()))
	}
	return kgo.NewClient(append(options, kgo.DialTLSConfig(config))...)
}
