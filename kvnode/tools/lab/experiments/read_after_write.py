"""A page shows the old name right after the user changed it.

This module is the interactive experiment `kvnode lab read-after-write`. The command prints the line above as its
summary.
"""

from kvclient import Kv
from kvnode.tools.lab.harness import Lab


async def run(lab: Lab) -> None:
    """Write a name through one node and read it through another node that lags behind."""
    lab.narrate("""
        A website stores Ada's surname, "Byron", on three nodes. She changes it to "Lovelace". The server that handles
        her form uses n1, and the server that renders her next page uses n3. A write usually reaches n3 within
        milliseconds, so tests rarely catch the following problem. We prolong that delay by isolating n3. To be
        fast, the page reads with `consistency="eventual"`.
    """)
    form = await lab.client("form", "n1")
    page = await lab.client("page", "n3")
    await form.put("name", "Byron", w=3)
    await lab.guess("The form reports success. Which name is on the page?", "Lovelace", "Byron", answer="Byron")

    async with lab.diagram("Write through n1, read through n3"):
        await lab.partition("n3")
        saved = await form.put("name", "Lovelace")
        name = await lab.value(page, "name", consistency="eventual")
    lab.claim(name == "Byron", f"The page shows {name}. Ada will think that her change is lost.")
    lab.narrate("""
        The change is safe, because a default write returns only when a majority of the replicas has it. But an
        eventual read queries one replica, which may be outside that majority. Read replicas and caches have the same
        problem. The cheapest fix is to skip the read, because `put` returns the item that it wrote.
    """)
    lab.claim(saved.value == "Lovelace", f"The returned item contains {saved.value}, with no extra request.")
    await _sessions(lab, form, page)

    lab.heading("When to use which")
    lab.table(
        ("technique", "sees", "queries", "use it for"),
        [
            ("the returned item", "this write", "no node", "the response to the same request"),
            ("a session", "your own writes", "one replica; more if it lags", "profiles, carts, drafts"),
            ("a default read", "all default writes", "a majority", "passwords, stock, locks"),
        ],
    )
    lab.example(
        'item = await session.put("name", "King")  # show item.value; keep session.token in a cookie',
        'await kv.session(cookie).get("name")  # on any server: at least what this user has seen',
        'await kv.get("name")  # also sees writes from other sessions',
    )


async def _sessions(lab: Lab, form: Kv, page: Kv) -> None:
    lab.heading("A session")
    lab.narrate("""
        A later page does have to read. A session tracks the versions that it has written or read. Its token, a short
        string that fits in a cookie, carries them to any server. A node with an older version must query the other
        replicas. We let n3 catch up and then cut only its link to n1, so it misses n1's writes but can still query n2.
        Ada changes her name again, to "King".
    """)
    await lab.heal()
    await lab.converged("name")
    await lab.partition("n1,n2/n2,n3")
    ada_session = form.session()
    async with lab.diagram("The page reads with Ada's token"):
        await ada_session.put("name", "King")
        lab.note("the token travels in a cookie")
        name = await lab.value(page.session(ada_session.token), "name")
    lab.claim(name == "King", f"The page shows {name}: Ada reads her own write.")

    lab.heading("Is a session the strongest practical guarantee?")
    lab.narrate("""
        A common claim is that no practical system can guarantee more than a session does. To test that, Bob uses a
        separate session on n3. While n3 is isolated, Ada moves from London to Surrey, saves the change, and phones Bob.
    """)
    await lab.heal()
    bob = await lab.client("Bob", "n3")
    await ada_session.put("city", "London", w=3)
    await lab.until(lambda: bob.get("city", r=1), "n3 returns London")
    await lab.guess("What does Bob's session return for Ada's city?", "Surrey", "London", answer="London")
    await lab.partition("n3")
    await ada_session.put("city", "Surrey")
    async with lab.diagram("After Ada has saved Surrey: Bob's session, then a strong read"):
        in_session = await lab.value(bob.session(), "city")
        await lab.partition("n1,n2/n2,n3")
        strongly = await lab.until(lambda: lab.value(bob, "city", consistency="strong"), "n3 reaches n2")
    lab.claim(
        (in_session, strongly) == ("London", "Surrey"),
        f"Bob's session returned {in_session}; a strong read returned {strongly}.",
    )
    lab.narrate("""
        The session kept its guarantee, because it does not know about the phone call. If Ada had passed her token to
        Bob, Bob could not have read London. That is causal consistency; use it when a message or a job results from a
        write.

        A strong read, which is the default, guarantees more: it sees every default write that completed before it,
        from any client. This is called linearizability, and etcd and Spanner also provide it. The cost is that a
        majority must respond. While n3 was isolated, a strong read there would have failed instead of returning London.
    """)
