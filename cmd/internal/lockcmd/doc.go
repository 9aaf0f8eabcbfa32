// Package lockcmd implements flotilla lock, which runs a command while it holds a recipes.Mutex.
//
// The command must stop before the lock can pass to another process, even if flotilla itself is
// killed or paused. Two processes therefore share the work:
//
//	flotilla lock          holds the session, and reports how long it is certain to last
//	└─ supervisor          stops its descendants when that time runs out or the pipe closes
//	   └─ COMMAND
//
// The supervisor is the same binary, with a hidden flag. It needs no network, and its deadline is
// always earlier than client.Session.Deadline, before which the cluster cannot expire the session.
// On Linux it adopts orphans, so a descendant cannot escape by forking or starting a new session.
// If the supervisor dies, flotilla lock adopts and kills them before it releases the lock.
// All three stay in one process group, so the command can use the terminal.
package lockcmd
