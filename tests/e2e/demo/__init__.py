"""`make demo`: shows that clients keep their backend when a load balancer fails, and that connections survive a gateway
failure and a drain.

`balancers.py` is the first part and runs on the loopback interface (`loopback.py`). The second part requires root:
`rocinante/tools/netns` creates its hosts in network namespaces, `transfer.py` runs a client's download, `scenes.py`
and `drain.py` contain the scenarios, and `screen.py` renders the output. Tests also run both parts. `screenshot.py`
generates the screenshot for the README."""
