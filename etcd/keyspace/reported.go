package keyspace

import "google.golang.org/protobuf/encoding/protowire"

// Succeeded reports whether a response holds a result instead of an error.
func Succeeded(response []byte) bool { return len(response) > 0 && codeOf(response) == codeOK }

// ReportedRevision returns the revision in the header of the response to a request, or 0 if it has
// none. latest is false if the keyspace may have been at a later revision when the request ran. The
// rest of the response, which may be large, is not decoded.
func ReportedRevision(request, response []byte) (revision int64, latest bool) {
	_, request = Interpreter{}.cutAllowLarge(request)
	_, request, err := cutGuard(request)
	if err != nil || !Succeeded(response) {
		return 0, false
	}
	switch request[0] {
	case kindPut, kindDelete, kindTxn, kindCompact, kindGrant, kindRevoke, kindAlarm,
		kindRange, kindStatus, kindLeases, kindLease, kindHistory, kindBefore, kindHash:
	default:
		return 0, false
	}
	const headerField, revisionField = 1, 3 // the same in all of etcd's responses
	header, _ := protowire.ConsumeBytes(field(response[1:], headerField))
	n, _ := protowire.ConsumeVarint(field(header, revisionField))
	return int64(n), n > 0 && request[0] != kindHistory
}

// field returns the encoded value of a message's field, or nil.
func field(message []byte, want protowire.Number) []byte {
	for len(message) > 0 {
		number, _, size := protowire.ConsumeField(message)
		if size < 0 {
			break
		}
		if number == want {
			return message[protowire.SizeTag(number):size]
		}
		message = message[size:]
	}
	return nil
}
