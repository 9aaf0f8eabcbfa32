package api

import (
	"regexp"
	"slices"
	"strconv"
	"strings"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/proto/apipb"
)

// This file implements If-Match and If-None-Match (RFC 9110, section 13).

func etag(version uint64) string { return `"` + strconv.FormatUint(version, 10) + `"` }

// listElement matches the first element of a list: a quoted tag, which may contain commas, or else
// anything up to a comma.
var listElement = regexp.MustCompile(`^(W/)?("[^"]*"|[^,]*)[ \t]*(?:,|$)`)

// tagList is the value of a conditional header.
type tagList struct {
	any       bool     // it is "*"
	versions  []uint64 // without the tags that no version has
	malformed bool
}

// parseTags parses the lines of a header. It accepts a version without quotes, which shells remove.
// Weak tags count only if weak is set.
func parseTags(header []string, weak bool) (l tagList) {
	const separators = ", \t"
	rest := strings.Trim(strings.Join(header, ","), separators)
	l.malformed = rest == ""
	for rest != "" {
		m := listElement.FindStringSubmatch(rest)
		rest = strings.TrimLeft(rest[len(m[0]):], separators)
		tag := strings.TrimSpace(m[2])
		version, err := strconv.ParseUint(strings.Trim(tag, `"`), 10, 64)
		switch {
		case m[1] == "" && tag == "*":
			l.any = true
		case tag == `"*"`: // as an ordinary tag, it would let If-None-Match overwrite the key
			l.malformed = true
		case err != nil:
			quoted := strings.Count(tag, `"`) == 2 && tag[0] == '"' && tag[len(tag)-1] == '"'
			l.malformed = l.malformed || !quoted
		case m[1] == "" || weak:
			l.versions = append(l.versions, version)
		}
	}
	return l
}

// matches reports whether a list includes a key's version, which is 0 for a missing key.
func (c *call) matches(l tagList, version uint64) bool {
	return version != 0 && (l.any || !c.foreign && slices.Contains(l.versions, version))
}

// listCondition is a condition of a write that apipb.Condition cannot express.
type listCondition struct {
	key   []byte
	tags  tagList
	match bool // whether the key must match the tags, or must not
}

// conditions converts the conditional headers of a write.
func (h *httpCall) conditions(key []byte) (all []*apipb.Condition, lists []listCondition, _ error) {
	for _, name := range [...]string{"If-Match", "If-None-Match"} {
		header, match := h.r.Header[name], name == "If-Match"
		if header == nil {
			continue
		}
		switch tags := parseTags(header, !match); {
		case tags.malformed:
			return nil, nil, invalidf("%s is %q: give * or a list of quoted ETags from responses", name, strings.Join(header, ","))
		case tags.any:
			all = append(all,
				&apipb.Condition{Key: key, Requirement: &apipb.Condition_Exists{Exists: match}})
		case match && len(tags.versions) == 1:
			version := &apipb.Condition_Version{Version: tags.versions[0]}
			all = append(all, &apipb.Condition{Key: key, Requirement: version})
		default:
			lists = append(lists, listCondition{key, tags, match})
		}
	}
	return all, lists, nil
}

// checkLists reads the keys of the conditions in the write's transaction, as the caller.
func (c *call) checkLists(tx *client.Tx, lists []listCondition) error {
	for _, l := range lists {
		got, err := tx.GetAll(l.key)
		if err != nil {
			return err
		}
		if c.matches(l.tags, uint64(got[0].Version)) != l.match {
			return conditionFailed(0, l.key, got[0].Version)
		}
	}
	return nil
}

// digestForm represents lists in a request's digest. No real condition lacks a key.
func digestForm(lists []listCondition) (all []*apipb.Condition) {
	for _, l := range lists {
		text := strconv.AppendBool(nil, l.match)
		for _, v := range l.tags.versions {
			text = append(text, etag(v)...)
		}
		all = append(all, &apipb.Condition{Requirement: &apipb.Condition_Value{Value: text}})
	}
	return all
}
