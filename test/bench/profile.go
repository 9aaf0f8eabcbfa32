package main

import (
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"time"
)

// profile saves a CPU profile of each Flotilla node if -profile is given. The profiles begin after
// a delay and cover d, rounded down to whole seconds but at least one. The result waits for them.
func (s *store) profile(label string, delay, d time.Duration) (wait func()) {
	b, group := s.b, &sync.WaitGroup{}
	if b.profiles == "" || s.isEtcd {
		return group.Wait
	}
	b.must(os.MkdirAll(b.profiles, 0o755))
	b.profiled++
	label = strings.Join(split(s.name+" "+label), "-")
	scheme, web := "http", http.DefaultClient
	if s.adminWeb != nil {
		scheme, web = "https", s.adminWeb
	}
	for _, n := range s.Nodes {
		url := fmt.Sprintf("%s://%s/debug/pprof/profile?seconds=%d", scheme, n.HTTP, max(1, d/time.Second))
		name := fmt.Sprintf("%s-%02d-%s-n%d.pprof", b.name, b.profiled, label, n.ID)
		group.Go(func() {
			select {
			case <-time.After(delay):
			case <-b.ctx.Done():
			}
			// A failure is only logged, because some sections kill a node on purpose.
			if err := b.download(web, url, filepath.Join(b.profiles, name)); err != nil {
				b.Logf("no profile %s: %v", name, err)
			}
		})
	}
	return group.Wait
}

func (b *bench) download(web *http.Client, url, path string) error {
	request, err := http.NewRequestWithContext(b.ctx, http.MethodGet, url, nil)
	if err != nil {
		return err
	}
	response, err := web.Do(request)
	if err != nil {
		return err
	}
	defer func() { _ = response.Body.Close() }()
	body, err := io.ReadAll(response.Body)
	if err == nil && response.StatusCode != http.StatusOK {
		err = errors.New(strings.TrimSpace(string(body)))
	}
	if err != nil {
		return err
	}
	return os.WriteFile(path, body, 0o644)
}
