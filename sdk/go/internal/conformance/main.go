// Command conformance drives the SDK for the conformance suite. It reads commands from stdin and writes results to
// stdout, as JSON lines.
package main

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log"
	"os"
	"slices"
	"sync"

	"weft.local/weft"
)

type driver struct {
	outputMu sync.Mutex
	output   *json.Encoder

	mu      sync.Mutex
	clients map[string]*namedClient
	running map[int64]*runningCommand
}

type runningCommand struct {
	stop context.CancelFunc
	done chan struct{}
	// consumer is set, and joined is closed, once a consume command has joined its group.
	consumer *weft.Consumer
	joined   chan struct{}
}

// namedClient is a client with the settings of its connect command and the states that its callback has received.
type namedClient struct {
	*weft.Client
	compression weft.Compression
	// closed is closed when the callback has received the last state.
	closed chan struct{}

	mu      sync.Mutex
	changes []weft.State
}

func (c *namedClient) onState(state weft.State, _ error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.changes = append(c.changes, state)
	if state == weft.StateClosed {
		close(c.closed)
	}
}

func (c *namedClient) states() object {
	c.mu.Lock()
	defer c.mu.Unlock()
	return object{"state": c.State(), "changes": slices.Clone(c.changes)}
}

func main() {
	d := &driver{output: json.NewEncoder(os.Stdout), clients: map[string]*namedClient{}, running: map[int64]*runningCommand{}}
	d.print(object{"ready": true})

	// lastSubmitted has, for each client, a channel that is closed when its latest publish has queued its events.
	lastSubmitted := map[string]chan struct{}{}
	lines := bufio.NewScanner(os.Stdin)
	lines.Buffer(nil, 32<<20)
	for lines.Scan() {
		cmd := &command{}
		if err := json.Unmarshal(lines.Bytes(), cmd); err != nil {
			log.Fatalf("invalid command: %v", err)
		}
		if cmd.Op == "publish" {
			cmd.predecessor = lastSubmitted[cmd.Client]
			cmd.submitted = make(chan struct{})
			lastSubmitted[cmd.Client] = cmd.submitted
		}
		d.start(cmd)
	}
	if err := lines.Err(); err != nil {
		log.Fatal(err)
	}
}

func (d *driver) start(cmd *command) {
	ctx, stop := context.WithCancel(context.Background())
	running := &runningCommand{stop: stop, done: make(chan struct{}), joined: make(chan struct{})}
	cmd.running = running
	d.mu.Lock()
	d.running[cmd.ID] = running
	d.mu.Unlock()

	go func() {
		result, err := d.execute(ctx, cmd)
		switch {
		case err != nil && !errors.Is(err, context.Canceled):
			d.report(cmd, "error", errorObject(err))
		case result == nil:
			d.report(cmd, "ok", object{})
		default:
			d.report(cmd, "ok", result)
		}
		stop()
		close(running.done)
		d.mu.Lock()
		defer d.mu.Unlock()
		delete(d.running, cmd.ID)
	}()
}

func (d *driver) execute(ctx context.Context, cmd *command) (object, error) {
	d.mu.Lock()
	client := d.clients[cmd.Client]
	target := d.running[cmd.Target]
	d.mu.Unlock()

	switch {
	case cmd.Op == "connect":
		return nil, d.connect(ctx, cmd)
	case cmd.Op == "stop":
		if target != nil {
			target.stop()
			<-target.done
		}
		return nil, nil
	case cmd.Op == "pause", cmd.Op == "resume":
		return nil, setPaused(target, cmd.Op == "pause")
	case client == nil:
		return nil, fmt.Errorf("client %q is not connected", cmd.Client)
	}
	if cmd.TimeoutMs > 0 {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, millis(cmd.TimeoutMs))
		defer cancel()
	}
	return d.executeWith(ctx, client, cmd)
}

func (d *driver) connect(ctx context.Context, cmd *command) error {
	options := []weft.Option{weft.WithServers(cmd.Servers...), weft.WithNamespace(cmd.Namespace)}
	options = append(options, weft.WithZone(cmd.Zone))
	if cmd.IgnoreRedirects {
		options = append(options, weft.WithIgnoreRedirects())
	}
	if cmd.SeedsOnly {
		options = append(options, weft.WithSeedsOnly())
	}
	if cmd.Token != "" {
		options = append(options, weft.WithToken(cmd.Token))
	}
	if cmd.TokenFile != "" {
		options = append(options, weft.WithTokenFile(cmd.TokenFile))
	}
	if cmd.TLSCA != "" {
		options = append(options, weft.WithTLSCA(cmd.TLSCA))
	}
	if cmd.TLSCert != "" {
		options = append(options, weft.WithTLSCertificate(cmd.TLSCert, cmd.TLSKey))
	}
	client := &namedClient{closed: make(chan struct{}), changes: []weft.State{}}
	if cmd.Compression {
		client.compression = weft.CompressionGzip
	}
	var err error
	client.Client, err = weft.Connect(ctx, append(options, weft.OnStateChange(client.onState))...)
	if err == nil {
		d.mu.Lock()
		defer d.mu.Unlock()
		d.clients[cmd.Client] = client
	}
	return err
}

func (d *driver) report(cmd *command, name string, value any) {
	d.print(object{"id": cmd.ID, name: value})
}

func (d *driver) print(line object) {
	d.outputMu.Lock()
	defer d.outputMu.Unlock()
	if err := d.output.Encode(line); err != nil {
		log.Fatal(err)
	}
}
