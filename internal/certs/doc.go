// Package certs manages the CA, certificates and tokens with which nodes and clients authenticate
// each other, and the TLS connections that use them.
//
// One directory holds everything that a process needs, in PEM files with fixed names:
//
//	ca.crt              the trusted CA certificates
//	ca.key              the CA's key; only where certificates are issued
//	node.crt, .key      a node's pair, for the node's hosts
//	client.X.crt, .key  the pair of user X, with the common name X
//	revoked.pem         optional: public keys whose certificates are rejected
//	nodes.txt           optional: the names of node certificates (node_names.go)
//
// Certificates from an external CA work if they follow these rules. A process reloads its files
// when they change, and keeps the previous ones if the new ones are invalid (load.go). It closes
// connections to peers that it has stopped trusting (recheck.go). Tokens survive a CA rotation
// (proof.go). A connection error is one line that names the certificate and the remedy.
//
// The etcd ports can instead use files from a separate PKI (external.go).
package certs

// File names, and the common name of nodes.
const (
	caCertFile   = "ca.crt"
	caKeyFile    = "ca.key"
	revokedFile  = "revoked.pem"
	nodesFile    = "nodes.txt"
	nodeFile     = "node"
	clientPrefix = "client."
	certSuffix   = ".crt"
	keySuffix    = ".key"

	// NodeName is the common name of the node certificates that this package issues, and the
	// Peer.Name of every node. It is not a valid user name.
	NodeName = "node"
	// Unnamed is the Peer.Name of a client whose certificate has no common name, or the reserved
	// one. It is not a valid user name either, so no permissions can be granted to it.
	Unnamed = "(no name)"
)
