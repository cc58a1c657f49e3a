package weft

import (
	"bytes"
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"maps"
	"net"
	"os"
	"strings"
	"sync"
	"time"
	"unicode/utf8"

	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
)

// tlsSource reads the TLS files for each handshake, so that renewed certificates take effect.
type tlsSource struct {
	config *clientConfig

	mu sync.Mutex
	// lastGood stays in use while the files are missing, half written or do not match.
	lastGood     *tls.Config
	isUnreadable bool
}

func (s *tlsSource) transportCredentials() (credentials.TransportCredentials, *Error) {
	if !s.config.useTLS {
		return insecure.NewCredentials(), nil
	}
	if s.config.tls != nil {
		return credentials.NewTLS(s.config.tls), nil
	}
	current, failure := s.load()
	return reloadingCredentials{current, s}, failure
}

func (s *tlsSource) load() (credentials.TransportCredentials, *Error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	loaded, failure := s.config.loadTLSFiles()
	switch {
	case failure == nil:
		s.lastGood = loaded
	case s.lastGood == nil:
		return nil, failure
	case !s.isUnreadable:
		s.config.logger.Warn("weft: keeping the previous TLS files", "error", failure)
	}
	s.isUnreadable = failure != nil
	return credentials.NewTLS(s.lastGood), nil
}

// reloadingCredentials also covers the connections that gRPC opens by itself after a GOAWAY.
type reloadingCredentials struct {
	credentials.TransportCredentials
	source *tlsSource
}

func (r reloadingCredentials) ClientHandshake(ctx context.Context, authority string, raw net.Conn) (net.Conn, credentials.AuthInfo, error) {
	current, failure := r.source.load()
	if failure != nil {
		return nil, nil, failure
	}
	return current.ClientHandshake(ctx, authority, raw)
}

func (r reloadingCredentials) Clone() credentials.TransportCredentials { return r }

// credentialsCanChange reports whether the client may authenticate differently later.
func (c *clientConfig) credentialsCanChange() bool {
	hasCertificate := c.certFile != "" || c.tls != nil && (len(c.tls.Certificates) > 0 || c.tls.GetClientCertificate != nil)
	return c.token == "" && c.tokenFile != "" || c.useTLS && hasCertificate
}

func (c *clientConfig) loadTLSFiles() (*tls.Config, *Error) {
	config := &tls.Config{MinVersion: tls.VersionTLS12}
	if c.caFile != "" {
		pem, failure := readText("CA", c.caFile)
		if failure != nil {
			return nil, failure
		}
		config.RootCAs = x509.NewCertPool()
		if !config.RootCAs.AppendCertsFromPEM(pem) {
			return nil, invalidArgument("CA file %q holds no certificate; pass a PEM file", c.caFile)
		}
	}
	if c.certFile != "" {
		chain, chainFailure := readText("client certificate", c.certFile)
		key, keyFailure := readText("client key", c.keyFile)
		if failure := cmp.Or(chainFailure, keyFailure); failure != nil {
			return nil, failure
		}
		certificate, err := tls.X509KeyPair(chain, key)
		if err != nil {
			return nil, invalidArgument("cannot load client certificate %q with key %q: %v", c.certFile, c.keyFile, err)
		}
		config.Certificates = []tls.Certificate{certificate}
	}
	return config, nil
}

// readText returns the content of a UTF-8 file, without its byte order mark.
func readText(kind, file string) ([]byte, *Error) {
	text, err := os.ReadFile(file)
	if err != nil {
		return nil, invalidArgument("cannot read the %s file: %v", kind, err)
	}
	if !utf8.Valid(text) {
		return nil, invalidArgument("%s file %q is not valid UTF-8; save it as UTF-8", kind, file)
	}
	return bytes.TrimPrefix(text, []byte("\ufeff")), nil
}

const tokenRereadInterval = time.Second

// tokenSource adds the token to each call as weft-token, which leaves authorization to the application.
type tokenSource struct {
	file string

	mu      sync.Mutex
	headers map[string]string
	readAt  time.Time
}

func newTokenSource(config *clientConfig) (*tokenSource, *Error) {
	source := &tokenSource{}
	switch {
	case config.token != "":
		return source, source.set(config.token)
	case config.tokenFile != "":
		source.file = config.tokenFile
		return source, source.read()
	}
	return source, nil
}

func (s *tokenSource) read() *Error {
	s.readAt = time.Now()
	text, failure := readText("token", s.file)
	if failure != nil {
		return failure
	}
	return s.set(string(text))
}

func (s *tokenSource) set(token string) *Error {
	token = strings.TrimSpace(token)
	if token == "" || !isVisibleASCII(token) {
		return invalidArgument("the token is empty or has invalid characters; create one with `weft token create`")
	}
	s.headers = map[string]string{"weft-token": token}
	return nil
}

// current returns the headers with the content that the token file had at most maxAge ago.
func (s *tokenSource) current(maxAge time.Duration) map[string]string {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.file != "" && time.Since(s.readAt) >= maxAge {
		// While the file is being replaced, the previous token stays in use.
		_ = s.read()
	}
	return s.headers
}

func (s *tokenSource) GetRequestMetadata(context.Context, ...string) (map[string]string, error) {
	return s.current(tokenRereadInterval), nil
}

func (*tokenSource) RequireTransportSecurity() bool { return false }

// callToken is the token with which a call started.
type callToken struct {
	source *tokenSource
	sent   map[string]string
}

func (s *tokenSource) forCall() callToken {
	return callToken{source: s, sent: s.current(tokenRereadInterval)}
}

func (t callToken) isReplaced() bool {
	return !maps.Equal(t.sent, t.source.current(0))
}

// classify makes the rejection of the token retryable if the token file has been rotated. A node also terminates calls
// in progress when their token expires, so the call may have taken effect.
func (t callToken) classify(failure *Error) *Error {
	if failure != nil && failure.Code == ErrUnauthenticated && t.isReplaced() {
		failure.Retry = RetryIfIdempotent
	}
	return failure
}
