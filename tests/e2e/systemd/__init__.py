"""Tests of the units and the package on a real systemd host (`make systemd-test`). They take minutes, so
`make test-all` skips them."""
