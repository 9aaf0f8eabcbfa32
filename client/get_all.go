package client

import (
	"context"

	"github.com/flotilla-kv/flotilla/proto/kv"
)

// GetAll reads any number of keys from one snapshot, and is strictly serializable. Result i belongs
// to keys[i]. A missing key has a nil Value and Version 0.
//
// It takes one round trip, with one request per node. If one of the keys is being written, it takes
// three, and delays the writers of the keys for one of them.
//
// Nothing can delay an expiry. After two such attempts, the call therefore orders the expiries that
// overlap it by its timestamp alone, and another client may see them in a different order. So do
// scans and read-only transactions.
func (c *Client) GetAll(ctx context.Context, keys ...[]byte) (_ []Result, err error) {
	defer c.observeBatch(&ctx, "GetAll", len(keys)).end(&err)
	return c.txns.GetAll(ctx, keys...)
}

// GetAll implements Client.GetAll.
func (c *txnRunner) GetAll(ctx context.Context, keys ...[]byte) ([]Result, error) {
	checks, err := internalKeys(keys)
	if err != nil || len(checks) == 0 {
		return []Result{}, err
	}
	r, err := c.getAll(ctx, &kv.Request{Checks: checks})
	if err != nil {
		return nil, err
	}
	return resultsOf(r.Rows), nil
}

// getAll gets the keys in the request's Checks, of which there must be at least one.
func (c *txnRunner) getAll(ctx context.Context, request *kv.Request) (kv.Response, error) {
	request.Verb, request.Key = kv.VerbNodeRead, request.Checks[0].Key
	r, cause := c.env.Do(ctx, request)
	if r.Code == kv.CodeOK {
		return r, nil
	}
	var key []byte
	if n := int(r.Operation); n > 0 && n <= len(request.Checks) {
		key, _ = kv.StripUserKey(request.Checks[n-1].Key)
	}
	return r, failure("get", key, &r, cause)
}

// internalKeys is internalKey for the keys of a GetAll, with two allocations in all.
func internalKeys(keys [][]byte) ([]kv.Check, error) {
	size := 0
	for _, key := range keys {
		if err := checkKey("get", key); err != nil {
			return nil, err
		}
		size += 1 + len(key)
	}
	all, checks := make([]byte, 0, size), make([]kv.Check, len(keys))
	for i, key := range keys {
		from := len(all)
		all = kv.UserKey(all, key)
		checks[i].Key = all[from:len(all):len(all)]
	}
	return checks, nil
}

// resultsOf copies the rows of a GetAll.
func resultsOf(rows []kv.KeyValue) []Result {
	left := 0
	for i := range rows {
		left += len(rows[i].Value)
	}
	var values block
	all := make([]Result, len(rows))
	for i := range rows {
		if row := &rows[i]; row.Version != 0 {
			if len(row.Value) > cap(values)-len(values) && left < valueBlockBytes {
				values = make(block, 0, left)
			}
			all[i] = resultOfRow(row)
			all[i].Value = values.clone(row.Value, valueBlockBytes)
			left -= len(row.Value)
		}
	}
	return all
}

// resultOfRow is resultOf for a key that exists.
func resultOfRow(row *kv.KeyValue) Result {
	r := Result{Value: row.Value, Version: Version(row.Version), Expires: kv.ExpiryTime(row.Expiry)}
	if r.Value == nil {
		r.Value = []byte{}
	}
	return r
}
