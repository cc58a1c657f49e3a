package weft

import (
	"math/rand/v2"
	"net"
	"slices"
	"strings"
	"testing"

	"weft.local/weft/weftv1"
)

func TestParsesAddresses(t *testing.T) {
	for text, want := range map[string]serverAddress{
		"a:80":                      {"", "a:80"},
		" [::1]:7400":               {"", "[::1]:7400"},
		"https://weft.example:443/": {"https", "weft.example:443"},
		"http://10.0.0.1:7400":      {"http", "10.0.0.1:7400"},
	} {
		if got, err := parseAddress(text); err != nil || got != want {
			t.Errorf("%q: got %v, %v", text, got, err)
		}
	}
	for _, text := range []string{"", "a", "a:+80", "a:0", "a:65536", ":80", "::1:80", "[name]:80", "[]:80", "a/b:80", "a b:80", "ftp://a:80"} {
		if _, err := parseAddress(text); err == nil || err.Code != ErrInvalidArgument {
			t.Errorf("%q: got %v", text, err)
		}
	}
}

func TestAcceptedAddressesAreDialableAndStable(t *testing.T) {
	random := rand.New(rand.NewPCG(1, 2))
	pieces := []string{"a", "b.c", ":", ":80", ":7400", ":0", "[", "]", "[::1]", "/", "https://", " ", "@", "é", "9"}
	accepted := 0
	for range 20_000 {
		var text strings.Builder
		for range 1 + random.IntN(4) {
			text.WriteString(pieces[random.IntN(len(pieces))])
		}
		address, failure := parseAddress(text.String())
		if failure != nil {
			continue
		}
		accepted++
		host, _, err := net.SplitHostPort(address.hostPort)
		again, _ := parseAddress(address.hostPort)
		if err != nil || host == "" || again.hostPort != address.hostPort {
			t.Fatalf("%q was accepted as %q", text.String(), address.hostPort)
		}
	}
	if accepted < 100 {
		t.Fatalf("only %d addresses were valid", accepted)
	}
}

func TestOptionsOverrideTheEnvironment(t *testing.T) {
	t.Setenv("WEFT_SERVER", "https://b:1, a:2")
	config, err := newClientConfig(nil)
	if err != nil || !slices.Equal(config.seeds, []string{"b:1", "a:2"}) || !config.useTLS {
		t.Fatalf("got %+v, %v", config, err)
	}
	config, err = newClientConfig([]Option{WithServers("http://c:3")})
	if err != nil || !slices.Equal(config.seeds, []string{"c:3"}) || config.useTLS {
		t.Fatalf("got %+v, %v", config, err)
	}
}

func TestPartitionerVectors(t *testing.T) {
	for key, want := range map[string][]int{"": {0, 0, 0, 52, 241}, "N14228": {0, 1, 1, 1, 397}, "NA": {0, 1, 6, 29, 727}} {
		for index, partitions := range []uint32{1, 2, 8, 64, 1024} {
			if got := hashKey([]byte(key)).partition(&weftv1.Topic{Partitions: partitions}); got != want[index] {
				t.Errorf("%q among %d: got %d, want %d", key, partitions, got, want[index])
			}
		}
	}
	for key, want := range map[string]int32{"21": -973932308, "foobar": -790332482, "abc": 479470107} {
		topic := &weftv1.Topic{Partitions: 1000, Partitioner: weftv1.Partitioner_PARTITIONER_MURMUR2}
		if hash := hashKey([]byte(key)); int32(hash.murmur2) != want || hash.partition(topic) != int(want&0x7fffffff)%1000 {
			t.Errorf("%q: got %d", key, int32(hash.murmur2))
		}
	}
}
