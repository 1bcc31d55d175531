"""A graph whose two parallel steps follow a first one. It prints each step that runs, and then its final state.

With the argument "start" it runs until the step "slow", which hangs. With "resume" it continues.
"""

import asyncio
import operator
import sys
import time
from typing import Annotated, TypedDict

from langgraph.graph import START, StateGraph

from kvclient.integrations.langgraph import KvnodeSaver

action, style = sys.argv[1:]


class State(TypedDict):
    steps: Annotated[list[str], operator.add]


def step(name):
    def run(state):
        if (name, action) == ("slow", "start"):
            time.sleep(600)
        print(name, flush=True)
        return {"steps": [name]}

    return run


builder = StateGraph(State)
for name in ("first", "quick", "slow", "last"):
    builder.add_node(name, step(name))
builder.add_edge(START, "first").add_edge("first", "quick").add_edge("first", "slow")
graph = builder.add_edge(["quick", "slow"], "last").compile(checkpointer=KvnodeSaver())
arguments = {"steps": ["input"]} if action == "start" else None, {"configurable": {"thread_id": style}}
state = graph.invoke(*arguments) if style == "sync" else asyncio.run(graph.ainvoke(*arguments))
print(*state["steps"])
