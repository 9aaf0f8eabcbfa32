// Package clitest runs flotilla's commands inside a test's process, on a network of the test's
// choice. Tests outside cmd cannot import the commands themselves. It is not a supported API.
package clitest
