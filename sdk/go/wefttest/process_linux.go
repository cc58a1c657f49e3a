package wefttest

import (
	"os/exec"
	"runtime"
	"syscall"
)

// runUntilParentExits has the kernel kill the cluster if the test binary panics or times out.
func runUntilParentExits(command *exec.Cmd) error {
	// The signal is sent when the starting thread exits, so that thread must stay.
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	command.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	return command.Run()
}
