// Package proctree finds, adopts and kills the descendants of a process, on Linux and macOS.
package proctree
