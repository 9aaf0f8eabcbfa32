package recipes

import "bytes"

// Key returns the key that records this holder. The lock passes to the next waiter when the key is
// deleted, so [client.Client.WatchKey] reports sooner than Done that someone ended the session.
func (h *Held) Key() []byte { return bytes.Clone(h.key) }
