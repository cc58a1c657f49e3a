// Package packaging checks that the SDK installs outside the repository, and that its documented examples work.
package packaging

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"testing/fstest"
	"time"

	"weft.local/weft/wefttest"
)

const module = "weft.local/weft"

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func run(t *testing.T, dir string, env []string, arguments ...string) string {
	t.Helper()
	command := exec.CommandContext(t.Context(), arguments[0], arguments[1:]...)
	command.Dir = dir
	command.Env = append(command.Environ(), env...)
	var stderr strings.Builder
	command.Stderr = &stderr
	output, err := command.Output()
	if err != nil {
		t.Fatalf("%v: %v\n%s", arguments, err, &stderr)
	}
	return strings.TrimSpace(string(output))
}

func codeBlocks(t *testing.T, path, language string) []string {
	t.Helper()
	text, err := os.ReadFile(path)
	check(t, err)
	var blocks []string
	for _, match := range regexp.MustCompile("(?s)```"+language+"\n(.*?)```").FindAllSubmatch(text, -1) {
		blocks = append(blocks, string(match[1]))
	}
	if len(blocks) == 0 {
		t.Fatalf("%s has no %s block", path, language)
	}
	return blocks
}

// newProject returns a module with the README's example. The SDK's checksums spare it the checksum database.
func newProject(t *testing.T, sdk string) string {
	project := t.TempDir()
	sums, err := os.ReadFile(filepath.Join(sdk, "go.sum"))
	check(t, err)
	check(t, os.WriteFile(filepath.Join(project, "go.sum"), sums, 0o644))
	check(t, os.WriteFile(filepath.Join(project, "main.go"), []byte(codeBlocks(t, filepath.Join(sdk, "README.md"), "go")[0]), 0o644))
	run(t, project, nil, "go", "mod", "init", "example.test/app")
	return project
}

func runExample(t *testing.T, project string, env []string) {
	env = append(env, "WEFT_SERVER="+wefttest.Start(t).Servers[0])
	if output := run(t, project, env, "go", "run", "."); output != "customer-7: one espresso" {
		t.Fatalf("the example printed %q", output)
	}
}

func TestInstallsFromSourceDirectory(t *testing.T) {
	sdk, err := filepath.Abs("../..")
	check(t, err)
	project := newProject(t, sdk)
	install := codeBlocks(t, filepath.Join(sdk, "README.md"), "sh")[0]
	run(t, project, []string{"SDK=" + sdk}, "bash", "-ec", strings.ReplaceAll(install, "/path/to/weft/sdk/go", `"$SDK"`))
	runExample(t, project, nil)

	guide := "package guide\nimport (\"context\"; \"fmt\"; \"os/signal\"; \"syscall\"; \"" + module + "\")\n"
	for _, block := range codeBlocks(t, filepath.Join(sdk, "../../docs/clients/go.md"), "go") {
		guide += "func _(ctx context.Context) error {\n" + block + "}\n"
	}
	check(t, os.CopyFS(filepath.Join(project, "guide"), fstest.MapFS{"guide.go": {Data: []byte(guide)}}))
	run(t, project, nil, "go", "build", "./guide")
}

func TestInstallsFromModuleZip(t *testing.T) {
	sdk, err := filepath.Abs("../..")
	check(t, err)
	// The module cache never reads a version twice, so each run needs its own.
	version := fmt.Sprintf("v0.1.0-test%d", time.Now().UnixNano())
	proxy := t.TempDir()
	run(t, sdk, nil, "go", "run", "./internal/modzip", proxy, version)

	cache := run(t, sdk, nil, "go", "env", "GOMODCACHE")
	t.Cleanup(func() {
		downloads, _ := filepath.Glob(filepath.Join(cache, "cache/download", module, "@v", version+".*"))
		for _, path := range append(downloads, filepath.Join(cache, module+"@"+version)) {
			check(t, os.RemoveAll(path))
		}
	})
	env := []string{
		"GOPROXY=file://" + proxy + "," + run(t, sdk, nil, "go", "env", "GOPROXY"),
		"GONOSUMDB=weft.local",
		"GOFLAGS=-modcacherw -mod=mod " + run(t, sdk, nil, "go", "env", "GOFLAGS"),
	}
	project := newProject(t, sdk)
	run(t, project, env, "go", "mod", "edit", "-require", module+"@"+version)
	runExample(t, project, env)
}
