//go:build proof

package packaging

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
)

func TestInstallsFromGitURL(t *testing.T) {
	sdk, err := filepath.Abs("../..")
	check(t, err)
	repository := t.TempDir()
	check(t, os.CopyFS(filepath.Join(repository, "sdk/go"), os.DirFS(sdk)))
	run(t, repository, nil, "bash", "-ec", `git init --quiet --initial-branch=main && git add . &&
		git -c user.name=test -c user.email=test@example.com commit --quiet --message=test`)

	// The test's own module cache takes the other modules from the usual one.
	usualCache := run(t, sdk, nil, "go", "env", "GOMODCACHE")
	env := []string{
		"GOMODCACHE=" + t.TempDir(),
		"GOPROXY=file://" + usualCache + "/cache/download," + run(t, sdk, nil, "go", "env", "GOPROXY"),
		"GOFLAGS=-modcacherw " + run(t, sdk, nil, "go", "env", "GOFLAGS"),
		"GOPRIVATE=git.example.com",
		"GIT_CONFIG_COUNT=1",
		"GIT_CONFIG_KEY_0=url.file://" + repository + ".insteadOf",
		"GIT_CONFIG_VALUE_0=https://git.example.com/acme/weft",
	}
	project := newProject(t, sdk)
	run(t, project, env, "bash", "-ec", codeBlocks(t, filepath.Join(sdk, "README.md"), "sh")[1])
	if origin := run(t, project, env, "go", "list", "-m", module); !strings.Contains(origin, "=> git.example.com/") {
		t.Fatalf("the module is %s", origin)
	}
	runExample(t, project, env)
}
