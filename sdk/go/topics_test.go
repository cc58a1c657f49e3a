package weft

import (
	"log/slog"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"

	"weft.local/weft/weftv1"
)

func TestWarnsOfLimitsThatAnOlderNodeDropped(t *testing.T) {
	var log strings.Builder
	client := &Client{config: &clientConfig{logger: slog.New(slog.NewTextHandler(&log, nil))}}
	declared := &weftv1.GroupSettings{MaxConcurrent: proto.Uint32(4), RateLimit: proto.Uint32(0)}
	client.warnOfIgnoredLimits("orders", declared, &weftv1.Group{Name: "billing", Settings: declared})
	client.warnOfIgnoredLimits("orders", declared, &weftv1.Group{Name: "billing"})
	if strings.Count(log.String(), "WARN") != 1 || !strings.Contains(log.String(), "setting=max_concurrent declared=4 actual=0") {
		t.Errorf("logged %q", log.String())
	}
}
