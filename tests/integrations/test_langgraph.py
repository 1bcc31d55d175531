"""Tests the checkpoint saver with LangGraph's conformance suite, and with real graphs."""

import operator
import os
import re
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from typing import Annotated, TypedDict

import pytest
from applications import APPS, require, url_of, wait_until
from processes import ROOT

import kvclient

pytestmark = [pytest.mark.extras, pytest.mark.slow]


def saver_at(url):
    require("langgraph")
    from kvclient.integrations.langgraph import KvnodeSaver

    return KvnodeSaver(url)


@pytest.fixture
def saver(shared_cluster, request):
    """A saver in a store that is named after the test."""
    return saver_at(f"{url_of(shared_cluster)}/{request.node.originalname}")


def thread(name, **others):
    return {"configurable": {"thread_id": name, **others}}


def one_step_graph(saver, channel=operator.add):
    from langgraph.graph import START, StateGraph

    builder = StateGraph(TypedDict("State", {"log": Annotated[list, channel]}))
    return builder.add_node("step", lambda state: {"log": ["step"]}).add_edge(START, "step").compile(checkpointer=saver)


async def assert_conforms(saver):
    from langgraph.checkpoint.conformance import checkpointer_test, validate

    @checkpointer_test(name="kvnode")
    async def create():
        yield saver

    results = (await validate(create)).results.values()
    assert [failure for result in results for failure in result.failures] == []
    assert all(result.passed for result in results)  # the optional capabilities too
    assert sum(result.tests_passed for result in results) >= 81


async def test_the_conformance_suite_passes_without_hash_tags(saver):
    await assert_conforms(saver)


async def test_the_conformance_suite_passes_with_hash_tags_and_a_thread_has_one_partition(new_cluster):
    with new_cluster("tags", store={"hash_tags": True}) as cluster:
        saver = saver_at(url_of(cluster))
        await one_step_graph(saver).ainvoke({"log": []}, thread("a}/{b"))
        partitions = [saver._kv.explain(item.key)["partition"] for item in saver._kv.scan()]
        assert len(partitions) > 3
        assert len(set(partitions)) == 1
        await assert_conforms(saver)


@pytest.mark.usefixtures("own_packages")
def test_a_graph_resumes_after_its_process_and_a_node_are_killed(cluster):
    """A step whose writes were saved does not run again, even if its parallel step was interrupted."""
    saver, styles = saver_at(url_of(cluster)), ("sync", "async")
    command, environment = [sys.executable, APPS / "langgraph_graph.py"], os.environ | {"KVNODE_URL": url_of(cluster)}

    def is_quick_saved(style):
        latest = saver.get_tuple(thread(style))
        return latest and ("steps", ["quick"]) in [write[1:] for write in latest.pending_writes]

    for style in styles:
        with subprocess.Popen([*command, "start", style], env=environment) as process:
            try:
                wait_until(lambda style=style: is_quick_saved(style), "the writes of the quick step")
            finally:
                process.kill()
    cluster.control("kill", "n1")
    for style in styles:
        output = subprocess.check_output([*command, "resume", style], env=environment, text=True, timeout=120)
        assert output.splitlines() == ["slow", "last", "input first quick slow last"]


def test_the_program_of_the_page_continues_after_its_interrupt(saver, shared_cluster, capsys):
    (program,) = re.findall(r"```python\n(.*?)```", (ROOT / "docs/how-to/use-langgraph.md").read_text(), re.DOTALL)
    exec(program.replace("kvnode://db1,db2,db3", url_of(shared_cluster)), {})
    assert capsys.readouterr().out == "{'amount': 30, 'is_approved': True}\n"


def test_threads_with_any_names_stay_apart(saver):
    graph, names = one_step_graph(saver), ["a", "a/", "a}", "a}/", "a%2F", "{a}", "é" * 2000, "é" * 2001]
    for name in names:
        graph.invoke({"log": [name]}, thread(name))
    saver.delete_thread(names.pop(0))
    assert [graph.get_state(thread(name)).values["log"] for name in names] == [[name, "step"] for name in names]
    assert {each.config["configurable"]["thread_id"] for each in saver.list(None, filter={"step": 1})} == set(names)


@pytest.mark.parametrize("ending", ["invoke", "update_state", "exit"])
def test_pruning_keeps_what_a_delta_channel_is_rebuilt_from(saver, ending):
    from langgraph.channels.delta import DeltaChannel

    channel = DeltaChannel(
        lambda log, writes: [*log, *(each for write in writes for each in write)], snapshot_frequency=5
    )
    graph, config = one_step_graph(saver, channel), thread(ending)
    for number in range(4):
        graph.invoke({"log": [number]}, config, durability="exit" if ending == "exit" else "sync")
    if ending == "update_state":
        graph.update_state(config, {"log": ["update"]})
    log, count = graph.get_state(config).values["log"], len(list(saver.list(config)))
    saver.prune([ending])
    assert log[:8] == [0, "step", 1, "step", 2, "step", 3, "step"]
    assert graph.get_state(config).values["log"] == log
    assert 1 < len(list(saver.list(config))) < count


def test_concurrent_writes_of_a_task_are_merged_and_tasks_are_ordered_by_path(saver):
    from langgraph.checkpoint.base import empty_checkpoint

    config = saver.put(thread("t"), empty_checkpoint(), {}, {})
    saver.put_writes(config, [("log", "first"), ("__error__", "old")], "b", "path 1")
    later = [[("log", "repeated")], [("__error__", "new")], [("__interrupt__", "stop")], [("__resume__", "go")]]
    with ThreadPoolExecutor(4) as threads:
        list(threads.map(lambda writes: saver.put_writes(config, writes, "b", "path 1"), later))
    saver.put_writes(config, [("log", "other")], "a", "path 2")
    assert [value for _, _, value in saver.get_tuple(config).pending_writes] == ["go", "stop", "new", "first", "other"]


def test_wrong_input_is_refused(saver, shared_cluster):
    for option in ("consistency=eventual", "ttl=60", "max_age=1"):
        with pytest.raises(kvclient.InvalidRequest, match="remove it from the URL"):
            saver_at(f"{url_of(shared_cluster)}?{option}")
    with pytest.raises(kvclient.InvalidRequest, match="must be a list"):
        saver.prune("thread", strategy="delete")
    with pytest.raises(kvclient.InvalidRequest, match="strategy must be"):
        saver.prune(["thread"], strategy="keep-latest")
    saver._kv.put("langgraph:checkpoint/{t}//1", "text")
    with pytest.raises(kvclient.KvError, match="not written by KvnodeSaver"):
        saver.get_tuple(thread("t"))
