"""`make demo`: clients keep their backend when a load balancer dies, and connections survive their gateway.

`balancers.py` is the first part, which runs on loopback (`loopback.py`). The second part needs root: `rocinante/tools/netns`
has its hosts in network namespaces, `transfer.py` a user's download, `scenes.py` the acts, `screen.py` the output. Tests
play both parts, too. `screenshot.py` makes the README's picture.
"""
