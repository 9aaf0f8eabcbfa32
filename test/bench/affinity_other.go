//go:build !linux

package main

import "errors"

func allowedCores() ([]int, error) { return nil, errors.ErrUnsupported }
