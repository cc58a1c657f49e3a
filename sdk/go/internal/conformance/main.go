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
	"sync"

	"weft.local/weft"
)

type driver struct {
	outputMu sync.Mutex
	output   *json.Encoder

	mu      sync.Mutex
	clients map[string]*weft.Client
	running map[int64]*runningCommand
}

type runningCommand struct {
	stop context.CancelFunc
	done chan struct{}
}

func main() {
	d := &driver{output: json.NewEncoder(os.Stdout), clients: map[string]*weft.Client{}, running: map[int64]*runningCommand{}}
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
	running := &runningCommand{stop, make(chan struct{})}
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
	case client == nil:
		return nil, fmt.Errorf("client %q is not connected", cmd.Client)
	}
	return d.executeWith(ctx, client, cmd)
}

func (d *driver) connect(ctx context.Context, cmd *command) error {
	options := []weft.Option{weft.WithServers(cmd.Servers...), weft.WithNamespace(cmd.Namespace)}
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
	client, err := weft.Connect(ctx, options...)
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
