package weft

import (
	"crypto/ed25519"
	"crypto/rand"
	"crypto/x509"
	"encoding/pem"
	"os"
	"path/filepath"
	"strings"
	"testing"
)

func writeFile(t *testing.T, content string) string {
	path := filepath.Join(t.TempDir(), "file")
	if err := os.WriteFile(path, []byte(content), 0o600); err != nil {
		t.Fatal(err)
	}
	return path
}

// savedOnWindows writes text with a byte order mark and CRLF.
func savedOnWindows(t *testing.T, text []byte) string {
	return writeFile(t, "\ufeff"+strings.ReplaceAll(string(text), "\n", "\r\n"))
}

func TestFilesMayHaveAMarkAndCRLF(t *testing.T) {
	private := ed25519.NewKeyFromSeed(make([]byte, ed25519.SeedSize))
	certificate, _ := x509.CreateCertificate(rand.Reader, &x509.Certificate{}, &x509.Certificate{}, private.Public(), private)
	key, _ := x509.MarshalPKCS8PrivateKey(private)
	config := &clientConfig{
		certFile:  savedOnWindows(t, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: certificate})),
		keyFile:   savedOnWindows(t, pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: key})),
		tokenFile: savedOnWindows(t, []byte("weft_secret\n")),
	}
	config.caFile = config.certFile
	if _, failure := config.loadTLSFiles(); failure != nil {
		t.Error(failure)
	}
	if source, failure := newTokenSource(config); failure != nil || source.headers["weft-token"] != "weft_secret" {
		t.Errorf("got %v, %v", source.headers, failure)
	}
}

func TestUTF16FilesAreRejectedWithTheCause(t *testing.T) {
	file := writeFile(t, "\xff\xfew\x00")
	_, tokenFailure := newTokenSource(&clientConfig{tokenFile: file})
	_, caFailure := (&clientConfig{caFile: file}).loadTLSFiles()
	_, keyFailure := (&clientConfig{certFile: file, keyFile: file}).loadTLSFiles()
	for _, failure := range []*Error{tokenFailure, caFailure, keyFailure} {
		if failure == nil || !strings.Contains(failure.Message, "is not valid UTF-8") {
			t.Errorf("got %v", failure)
		}
	}
}
