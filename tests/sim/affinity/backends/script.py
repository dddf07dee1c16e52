"""The situation of a scripted test."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

from tests.sim.affinity.backends.plan import Plan
from tests.sim.affinity.backends.servers import Condition, Server
from tests.sim.affinity.backends.situation import Situation
from tests.sim.affinity.backends.users import User

USERS: Final = 12


class Script(Situation):
    """Logs users in at the first host, and runs a script while they send requests there."""

    def __init__(self, plan: Plan, script: Callable[[Script], Awaitable[None]], *, users: int = USERS) -> None:
        super().__init__(1, plan)
        self._script = script
        self._user_count = users
        self.homes: dict[User, Server] = {}

    async def play(self) -> None:
        for _ in range(self._user_count):
            user = self.add_user(self.rng)
            user.host = self.world.hosts[0]
            user.roams = False
            await user.send_request()
            assert user.server is not None
            self.homes[user] = user.server
            self.world.spawn(user.browse())
        assert len(set(self.homes.values())) > 2 or not self.homes
        await asyncio.sleep(5.0)
        await self._script(self)

    def list_moved(self) -> list[User]:
        assert not any(user.session.is_lost for user in self.users)
        return [user for user, home in self.homes.items() if user.server is not home]

    def list_users_of(self, server: Server) -> list[User]:
        return [user for user, home in self.homes.items() if home is server]

    def set_condition(self, condition: Condition, *servers: Server) -> None:
        for server in servers:
            server.condition = condition
        self.oracle.sample()
