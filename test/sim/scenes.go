package sim

import (
	"math/rand/v2"
	"strings"
	"time"

	"github.com/flotilla-kv/flotilla/proto/kv"
)

// A scene is a few concurrent sessions, separated by "|", each of which runs its steps in turn. A
// step is a letter and the numbers of its keys:
//
//	R  a strictly serializable read    P  a put               T  a transaction that writes both
//	V  a view                          E  a put that expires  U  one that only reads the first
//	G  a get                           S  a pause             L  a change of the key's leader
//
// With Options.Additions there are also:
//
//	A  a transaction that adds to all  I  Client.Add          O  a transaction that only reads
//	B  one that adds to the first, and puts the others
//
// Under steady load few rounds are quiet, and frames keep the clocks together, so most mistakes in
// the quiet check stay hidden. These scenes each need one rule; other scenes are random.
func directedScenes() []string {
	return []string{
		"R01|P0 P1", "R01|P0 G0 P1", "R01|P0|G0 P1", "P0|G0 R01", "P0 R01", "P0 L0 R01",
		"R01|P0 P1 L1", "R02|T01 P2", "T01 R12", "R01|T02|P1 G2", "R01|T02|G2 P1",
		"T01 V12", "P0 V10", "P0|G0 V10", "V12|P0 V10",
		"E0 R01 S G0 R01", "E0 R01 R01|S G0 P1", "E0 U01|S G0 G1",
		"R01|R01|P0 P0|P1 P1",
	}
}

const (
	maxSessions = 4
	// Each session has one client for R and V, and two for its other steps, so that a step cannot
	// rely on the stamps that its predecessor has received.
	clientsPerSession = 3
	sceneClients      = maxSessions * clientsPerSession
)

// scenes plays one scene after another.
type scenes struct {
	sim  *Sim
	rand *rand.Rand
	keys []string
	open int // sessions
}

func (x *scenes) script() []string {
	list, letters := directedScenes(), "PPPEGGTTURRRVSL"
	if x.sim.adding != nil {
		list, letters = scenesWithAdditions(), "AAAABBBPPEGGIORRUVSL"
	}
	if chance(x.rand, 0.7) {
		return strings.Split(list[x.rand.IntN(len(list))], "|")
	}
	sessions := make([]string, 2+x.rand.IntN(maxSessions-1))
	for range 3 + x.rand.IntN(6) {
		step := []byte{' ', letters[x.rand.IntN(len(letters))]}
		for _, key := range x.rand.Perm(3)[:2+x.rand.IntN(2)] {
			step = append(step, byte('0'+key))
		}
		sessions[x.rand.IntN(len(sessions))] += string(step)
	}
	return sessions
}

// next starts a scene. Most readers first read the keys, so that their next round may be quiet.
func (x *scenes) next() {
	s, sessions, cast := x.sim, x.script(), x.sim.transactors
	s.count("scenes")
	x.keys = txnKeys()
	x.rand.Shuffle(len(x.keys), func(i, j int) { x.keys[i], x.keys[j] = x.keys[j], x.keys[i] })
	x.rand.Shuffle(len(cast), func(i, j int) { cast[i], cast[j] = cast[j], cast[i] })
	s.loop.tracef("scene %q on %v", sessions, x.keys[:3])
	x.play(sessions, func(session string) []string {
		if strings.Contains(session, "R") && chance(x.rand, 0.9) {
			return []string{"R012"}
		}
		return nil
	}, false, func() { x.play(sessions, strings.Fields, true, x.next) })
}

// play runs the steps of all sessions, and then done. With delays, the requests of some clients
// take longer than whole operations of the others.
func (x *scenes) play(sessions []string, steps func(string) []string, delays bool, done func()) {
	x.open = len(sessions)
	for i, session := range sessions {
		clients := x.sim.transactors[i*clientsPerSession:][:clientsPerSession]
		for j, t := range clients {
			slow := 0.2
			if j == 0 || i == 0 && x.sim.adding != nil { // the others overtake the first addition
				slow = 0.8
			}
			if t.c.far = 0; delays && chance(x.rand, slow) {
				t.c.far = x.sim.net.profile.max << (1 + x.rand.IntN(4))
			}
		}
		x.sim.loop.after(between(x.rand, 0, 2*x.sim.net.profile.max), func() {
			x.step(clients, steps(session), done)
		})
	}
}

func (x *scenes) step(clients []*transactor, steps []string, done func()) {
	s := x.sim
	if s.quiet {
		return
	}
	if len(steps) == 0 {
		if x.open--; x.open == 0 {
			done()
		}
		return
	}
	letter, t := steps[0][0], clients[1+len(steps)%2]
	if letter == 'R' || letter == 'V' {
		t = clients[0]
	}
	var keys []string
	for _, digit := range steps[0][1:] {
		keys = append(keys, x.keys[digit-'0'])
	}
	then := func() { x.step(clients, steps[1:], done) }
	if letter == 'L' {
		x.changeLeader(keys[0])
	}
	if letter == 'L' || letter == 'S' {
		s.loop.after(between(x.rand, 0, 10*s.net.profile.max), then)
		return
	}
	t.open, t.then = true, then
	x.operate(t, letter, keys)
}

func (x *scenes) operate(t *transactor, letter byte, keys []string) {
	switch s := x.sim; letter {
	case 'A':
		t.transact(&plan{adds: keys})
	case 'B':
		t.transact(&plan{adds: keys[:1], writes: keys[1:]})
	case 'I':
		t.add(keys[0])
	case 'O':
		t.transact(&plan{reads: keys[:1]})
	case 'R':
		t.readStrictly(keys)
	case 'V':
		t.view(keys)
	case 'G':
		t.get(keys[0])
	case 'P':
		t.putFor(keys[0], 0)
	case 'E':
		ttl := time.Millisecond + between(x.rand, 0, 12*s.net.profile.max)
		t.putFor(keys[0], kv.For(ttl.Truncate(time.Millisecond)))
	case 'T':
		t.transact(&plan{writes: keys[:2]})
	case 'U':
		t.transact(&plan{reads: keys[:1], writes: keys[1:2]})
	}
}

func (x *scenes) changeLeader(name string) {
	for _, d := range x.sim.checker.tiles.list {
		if d.Holds(userKey("%s", name)) {
			x.sim.transferTo(x.sim.nodeOf(d.Replicas[x.rand.IntN(len(d.Replicas))].NodeId), d)
		}
	}
}
