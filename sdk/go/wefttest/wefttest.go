// Package wefttest runs a temporary Weft cluster for tests.
//
//	func TestOrders(t *testing.T) {
//		client := wefttest.Start(t).Connect(t)
//		...
//	}
//
// The weft binary is taken from WEFT_BIN, or from PATH.
package wefttest

import (
	"bufio"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"weft.local/weft"
)

const (
	// A node uses four consecutive ports, and the next node starts ten ports higher.
	portsPerNode  = 4
	portStride    = 10
	startAttempts = 5
	startTimeout  = 2 * time.Minute
)

// Cluster is a running `weft dev` process.
type Cluster struct {
	// Servers has the client address of each node.
	Servers []string
	// Token is an administrator token, with [WithAccessControl].
	Token string
	// CAFile is the path of the CA certificate, with [WithTLS].
	CAFile string

	kill   context.CancelFunc
	exited chan struct{}
	dir    string
}

// Option configures a [Cluster].
type Option func(*config)

type config struct {
	nodes  int
	tls    bool
	access bool
}

// WithNodes sets the number of nodes: 1 to 9. Defaults to 1.
func WithNodes(count int) Option { return func(c *config) { c.nodes = count } }

// WithTLS enables TLS with a generated CA.
func WithTLS() Option { return func(c *config) { c.tls = true } }

// WithAccessControl enables authentication and authorization.
func WithAccessControl() Option { return func(c *config) { c.access = true } }

// Start starts a cluster on free loopback ports, and stops it when the test ends.
func Start(t testing.TB, options ...Option) *Cluster {
	t.Helper()
	cluster, err := Launch(t.Context(), options...)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := cluster.Close(); err != nil {
			t.Error(err)
		}
	})
	return cluster
}

// Launch is like [Start], for use in TestMain. ctx bounds only the start. The caller must close the cluster.
func Launch(ctx context.Context, options ...Option) (*Cluster, error) {
	settings := config{nodes: 1}
	for _, option := range options {
		option(&settings)
	}
	if settings.nodes < 1 || settings.nodes > 9 {
		return nil, fmt.Errorf("wefttest: WithNodes needs 1 to 9, not %d", settings.nodes)
	}
	binary, err := exec.LookPath(cmp.Or(os.Getenv("WEFT_BIN"), "weft"))
	if err != nil {
		return nil, fmt.Errorf("wefttest: %w; set WEFT_BIN to the weft binary", err)
	}

	ctx, cancel := context.WithTimeout(ctx, startTimeout)
	defer cancel()
	// Another process can take a port between the check and the start.
	for attempt := 1; ; attempt++ {
		cluster, err := launchOnce(ctx, binary, settings)
		if err == nil || attempt == startAttempts || ctx.Err() != nil {
			return cluster, err
		}
	}
}

// Options returns the client options that connect to the cluster.
func (c *Cluster) Options() []weft.Option {
	return []weft.Option{
		weft.WithServers(c.Servers...), weft.WithToken(c.Token), weft.WithTLSCA(c.CAFile), weft.WithTLSCertificate("", ""),
	}
}

// Connect returns a client of the cluster, and closes it when the test ends.
func (c *Cluster) Connect(t testing.TB, options ...weft.Option) *weft.Client {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), startTimeout)
	defer cancel()
	client, err := weft.Connect(ctx, append(c.Options(), options...)...)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := client.Close(); err != nil {
			t.Log(err)
		}
	})
	return client
}

// Close kills the cluster and deletes its data.
func (c *Cluster) Close() error {
	c.kill()
	<-c.exited
	return os.RemoveAll(c.dir)
}

func launchOnce(ctx context.Context, binary string, settings config) (*Cluster, error) {
	port, err := freePorts(settings.nodes)
	if err != nil {
		return nil, err
	}
	dir, err := os.MkdirTemp("", "wefttest-")
	if err != nil {
		return nil, err
	}
	processCtx, kill := context.WithCancel(context.Background())
	cluster := &Cluster{kill: kill, exited: make(chan struct{}), dir: dir}
	for node := range settings.nodes {
		cluster.Servers = append(cluster.Servers, loopback(port+node*portStride))
	}

	command := exec.CommandContext(processCtx, binary, "dev", "--dir", dir, "--nodes", strconv.Itoa(settings.nodes), "--port", strconv.Itoa(port))
	if settings.tls {
		command.Args = append(command.Args, "--tls")
		cluster.CAFile = filepath.Join(dir, "clients", "ca.pem")
	}
	if settings.access {
		command.Args = append(command.Args, "--access")
	}
	// The settings of the developer's own cluster must not apply to this one.
	command.Env = slices.DeleteFunc(os.Environ(), func(entry string) bool { return strings.HasPrefix(entry, "WEFT_") })
	output, input := io.Pipe()
	command.Stdout = input
	command.Stderr = input
	command.WaitDelay = time.Second
	go func() {
		defer close(cluster.exited)
		input.CloseWithError(runUntilParentExits(command))
	}()

	defer context.AfterFunc(ctx, kill)()
	err = cluster.awaitReady(output)
	go io.Copy(io.Discard, output)
	if err != nil {
		return nil, errors.Join(err, ctx.Err(), cluster.Close())
	}
	return cluster, nil
}

func (c *Cluster) awaitReady(output io.Reader) error {
	var printed []string
	lines := bufio.NewScanner(output)
	for lines.Scan() {
		line := strings.TrimSpace(lines.Text())
		if token, found := strings.CutPrefix(line, "export WEFT_TOKEN="); found {
			c.Token = token
		} else if strings.HasPrefix(line, "The cluster is running") {
			return nil
		} else {
			printed = append(printed, line)
		}
	}
	return fmt.Errorf("wefttest: weft dev did not start (%v): %s", lines.Err(), strings.Join(printed, "\n"))
}

// freePorts returns a base port below the ephemeral range, so that outgoing connections cannot take its ports.
func freePorts(nodes int) (int, error) {
	for range 100 {
		base := 10_000 + rand.N(20_000)
		isFree := true
		for index := 0; isFree && index < nodes*portsPerNode; index++ {
			isFree = canBind(loopback(base + index/portsPerNode*portStride + index%portsPerNode))
		}
		if isFree {
			return base, nil
		}
	}
	return 0, errors.New("wefttest: found no free ports on 127.0.0.1")
}

func canBind(address string) bool {
	tcp, err := net.Listen("tcp", address)
	if err != nil {
		return false
	}
	defer tcp.Close()
	udp, err := net.ListenPacket("udp", address)
	return err == nil && udp.Close() == nil
}

func loopback(port int) string { return "127.0.0.1:" + strconv.Itoa(port) }
