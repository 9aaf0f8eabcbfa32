package client_test

import (
	"fmt"

	"github.com/flotilla-kv/flotilla/client"
)

// List a directory in pages of two rows.
func ExampleWithDelimiter() {
	ctx, c, done := example()
	defer done()
	for _, name := range []string{"2025/05/a.jpg", "2025/06/b.jpg", "2026/01/c.jpg", "index"} {
		_, err := c.Put(ctx, []byte("photos/"+name), nil)
		check(err)
	}
	var last []byte
	for page := range 2 {
		dir := client.WithDelimiter([]byte("photos/"), []byte("/"))
		for row, err := range c.Scan(ctx, nil, nil, dir, client.StartAfter(last), client.WithLimit(2)) {
			check(err)
			fmt.Println(page, string(row.Key), row.IsPrefix)
			last = row.Key
		}
	}
	// Output:
	// 0 photos/2025/ true
	// 0 photos/2026/ true
	// 1 photos/index false
}
