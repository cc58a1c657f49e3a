//go:build !linux

package wefttest

import "os/exec"

// runUntilParentExits only runs the command: this system cannot tie a process to its parent.
func runUntilParentExits(command *exec.Cmd) error { return command.Run() }
