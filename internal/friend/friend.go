// Package friend lets a public type offer operations to this module alone, with static types.
//
// The type's package declares the operations as exported methods of an unexported type. The public
// type embeds [Methods] or [Functions] of that type, through an unexported alias. It thereby gains
// an unexported method, which only this package can call, and applications cannot import this
// package. Nothing is added to the type's API or documentation.
//
//	friend.Of(c).Do(ctx, request)                   // c is a *client.Client
//	friend.Static[client.Client]().ScanBytes(1024)
//
// The compiler infers the unexported type, so it checks both the owner and the arguments.
package friend

// Methods holds the internal operations on a value. Its constructor sets them with [NewMethods].
type Methods[T any] struct{ api T }

// NewMethods returns Methods for which [Of] returns api.
func NewMethods[T any](api T) Methods[T] { return Methods[T]{api} }

func (m *Methods[T]) methods() T { return m.api }

// Of returns the internal operations on owner, which embeds [Methods].
func Of[T any](owner interface{ methods() T }) T { return owner.methods() }

// Functions names the internal operations that need no value, such as constructors.
type Functions[T ~struct{}] struct{}

func (Functions[T]) functions() T { return T{} }

// Static returns the internal operations of the type Owner, which embeds [Functions].
func Static[Owner interface{ functions() T }, T ~struct{}]() T { return T{} }
