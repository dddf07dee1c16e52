"""Serves MCP and Socket.IO on the port in the first argument. Both keep their sessions in memory."""

import sys

import socketio
import uvicorn
from mcp.server.mcpserver import MCPServer


def get_address() -> str:
    return f"127.0.0.1:{sys.argv[1]}"


if __name__ == "__main__":
    tools = MCPServer("tools", log_level="WARNING")
    tools.add_tool(get_address)
    # By default, a client gives up if a poll is delayed by 5 s. On a busy machine, an agent's restart takes longer.
    chat = socketio.AsyncServer(async_mode="asgi", ping_timeout=60)
    chat.on("get_address", lambda _session: get_address())
    app = socketio.ASGIApp(chat, other_asgi_app=tools.streamable_http_app())
    uvicorn.run(app, host="127.0.0.1", port=int(sys.argv[1]), log_level="warning", timeout_keep_alive=600)
