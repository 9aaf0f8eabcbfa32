package refusal

import (
	"regexp"
	"strings"
)

var briefText = regexp.MustCompile(
	`has just started and can receive leaders|is busy; .*\(transfer leadership to n\d+\)`)

// fromText recognizes the messages of releases up to 0.4.0, which send no reason.
func fromText(text string) (reason Reason, node string) {
	foreign := strings.HasPrefix(text, "this node belongs to cluster")
	switch {
	case text == "waits to join a cluster itself":
		return NotJoined, ""
	case foreign && strings.Contains(text, "the client expects"):
		return ClientCluster, ""
	case foreign, strings.HasPrefix(text, "the caller belongs to another cluster"):
		return OtherCluster, ""
	case strings.Contains(text, "another change of this range is in progress"):
		return RangeBusy, ""
	case strings.HasSuffix(text, "the record has been removed"):
		return RecordRemoved, ""
	case briefText.MatchString(text):
		return Brief, ""
	case strings.HasPrefix(text, "this is n"):
		if node, _, ok := strings.Cut(strings.TrimPrefix(text, "this is "), ", but the "); ok {
			return OtherNode, node
		}
	}
	return "", ""
}
