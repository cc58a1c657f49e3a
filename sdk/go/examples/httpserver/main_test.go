package main

import (
	"bufio"
	"context"
	"net/http"
	"os"
	"os/exec"
	"strings"
	"syscall"
	"testing"
	"time"

	"weft.local/weft/wefttest"
)

// TestMain lets the test binary act as the example, which saves linking another one.
func TestMain(m *testing.M) {
	if os.Getenv("RUN_EXAMPLE") != "" {
		main()
		return
	}
	m.Run()
}

type service struct {
	t       *testing.T
	process *exec.Cmd
	log     *bufio.Scanner
	url     string
}

func start(t *testing.T, cluster *wefttest.Cluster) *service {
	ctx, cancel := context.WithTimeout(t.Context(), 2*time.Minute)
	t.Cleanup(cancel)
	process := exec.CommandContext(ctx, os.Args[0], "-listen", "127.0.0.1:0")
	process.Env = []string{"RUN_EXAMPLE=1", "WEFT_SERVER=" + cluster.Servers[0]}
	output, err := process.StderrPipe()
	if err == nil {
		err = process.Start()
	}
	if err != nil {
		t.Fatal(err)
	}
	s := &service{t: t, process: process, log: bufio.NewScanner(output)}
	s.url = "http://" + s.awaitLog("listening on ")
	return s
}

// awaitLog returns the rest of the next line that contains text.
func (s *service) awaitLog(text string) string {
	s.t.Helper()
	for s.log.Scan() {
		s.t.Log(s.log.Text())
		if _, rest, found := strings.Cut(s.log.Text(), text); found {
			return rest
		}
	}
	s.t.Fatalf("the example did not log %q", text)
	return ""
}

func (s *service) wantStatus(method, path, body string, status int) {
	s.t.Helper()
	request, err := http.NewRequestWithContext(s.t.Context(), method, s.url+path, strings.NewReader(body))
	if err != nil {
		s.t.Fatal(err)
	}
	response, err := http.DefaultClient.Do(request)
	if err != nil {
		s.t.Fatal(err)
	}
	defer response.Body.Close()
	if response.StatusCode != status {
		s.t.Fatalf("%s %s: got %s, want %d", method, path, response.Status, status)
	}
}

func (s *service) terminate(lastLog string) {
	s.t.Helper()
	if err := s.process.Process.Signal(syscall.SIGTERM); err != nil {
		s.t.Fatal(err)
	}
	if lastLog != "" {
		s.awaitLog(lastLog)
	}
	if err := s.process.Wait(); err != nil {
		s.t.Fatal(err)
	}
}

func TestFinishesItsWorkOnSIGTERMAndReportsReadiness(t *testing.T) {
	cluster := wefttest.Start(t)
	first := start(t, cluster)
	first.wantStatus("GET", "/readyz", "", http.StatusOK)
	first.wantStatus("POST", "/orders", "{", http.StatusBadRequest)
	first.wantStatus("POST", "/orders", `{"customer": "c", "item": "espresso"}`, http.StatusAccepted)
	first.awaitLog(`billing "espresso"`)
	first.terminate(`billed "espresso"`)

	// An unacked order would come first, because both have the same key.
	second := start(t, cluster)
	second.wantStatus("POST", "/orders", `{"customer": "c", "item": "tea"}`, http.StatusAccepted)
	if item := second.awaitLog("billing "); item != `"tea"` {
		t.Fatalf("billed %s again", item)
	}
	if err := cluster.Close(); err != nil {
		t.Fatal(err)
	}
	second.awaitLog("Weft is reconnecting")
	second.wantStatus("GET", "/readyz", "", http.StatusServiceUnavailable)
	if err := second.process.Process.Kill(); err != nil {
		t.Fatal(err)
	}
	_ = second.process.Wait()
}
