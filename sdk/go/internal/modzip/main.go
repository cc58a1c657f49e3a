// Command modzip packages the module in the working directory for a file:// GOPROXY.
//
// Usage: modzip PROXY_DIRECTORY VERSION
package main

import (
	"archive/zip"
	"bytes"
	"errors"
	"fmt"
	"io/fs"
	"log"
	"os"
	"path/filepath"
)

const module = "weft.local/weft"

// excluded lists the paths that only contributors need.
var excluded = map[string]bool{"bench": true, "examples": true, "internal": true, "scripts": true, "ci.sh": true}

func main() {
	if len(os.Args) != 3 {
		log.Fatal("usage: modzip PROXY_DIRECTORY VERSION")
	}
	if err := publish(filepath.Join(os.Args[1], module, "@v"), os.Args[2]); err != nil {
		log.Fatal(err)
	}
}

func publish(dir, version string) error {
	archive, err := pack(module + "@" + version + "/")
	if err != nil {
		return err
	}
	goMod, err := os.ReadFile("go.mod")
	if err != nil {
		return err
	}
	return errors.Join(
		os.MkdirAll(dir, 0o755),
		os.WriteFile(filepath.Join(dir, "list"), []byte(version+"\n"), 0o644),
		os.WriteFile(filepath.Join(dir, version+".info"), fmt.Appendf(nil, `{"Version":%q}`, version), 0o644),
		os.WriteFile(filepath.Join(dir, version+".mod"), goMod, 0o644),
		os.WriteFile(filepath.Join(dir, version+".zip"), archive, 0o644),
	)
}

func pack(prefix string) ([]byte, error) {
	var buffer bytes.Buffer
	archive := zip.NewWriter(&buffer)
	err := fs.WalkDir(os.DirFS("."), ".", func(path string, entry fs.DirEntry, err error) error {
		if err == nil && entry.IsDir() && excluded[path] {
			return fs.SkipDir
		}
		if err != nil || !entry.Type().IsRegular() || excluded[path] {
			return err
		}
		content, err := os.ReadFile(path)
		if err != nil {
			return err
		}
		file, err := archive.Create(prefix + path)
		if err == nil {
			_, err = file.Write(content)
		}
		return err
	})
	err = errors.Join(err, archive.Close())
	return buffer.Bytes(), err
}
