// buildInterruptible adds this file to backup/target, and renames the methods that it wraps.
package target

import "context"

var AfterChange func(verb, name string)

func (d *Dir) Put(ctx context.Context, name string, data []byte) error {
	defer AfterChange("put", name)
	return d.realPut(ctx, name, data)
}

func (d *Dir) Delete(ctx context.Context, name string) error {
	defer AfterChange("delete", name)
	return d.realDelete(ctx, name)
}
