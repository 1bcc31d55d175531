"""A page shows the old name right after the user changed it."""

from kvclient import Kv
from kvnode.lab.harness import Lab


async def run(lab: Lab) -> None:
    """Write a name through one node and read it through another node that lags behind."""
    lab.say("""
        A web site keeps Ada's surname, "Byron", on three nodes. She changes it to "Lovelace". The server that takes her
        form talks to n1. The server that draws her next page talks to n3. A copy usually reaches n3 within
        milliseconds, so tests rarely meet what follows. We make that moment last by cutting n3 off.
    """)
    form, page = await lab.client("form", "n1"), await lab.client("page", "n3")
    await form.put("name", "Byron", w=3)
    await lab.guess("The form says that it is saved. Which name is on the page?", "Lovelace", "Byron", answer="Byron")

    async with lab.diagram("Write here, read there"):
        await lab.partition("n3")
        saved = await form.put("name", "Lovelace")
        name = await lab.value(page, "name")
    lab.claim(name == "Byron", f"The page shows {name}. Ada will think that her change is lost.")
    lab.say("""
        A default write is done when one copy has it, and a default read asks one copy. These need not be the same.
        Read replicas and caches have this problem too. The cheapest cure is not to read: `put` returns what it wrote.
    """)
    lab.claim(saved.value == "Lovelace", f"The returned item says {saved.value}, without another message.")
    await _sessions(lab, form, page)

    lab.heading("When to use which")
    lab.table(
        ("take", "it shows", "it asks", "use it for"),
        [
            ("the returned item", "this write", "nobody", "the answer to the same request"),
            ("a session", "your own writes", "one copy; more if it lags", "profiles, carts, drafts"),
            ("a strong read", "all strong writes", "a majority", "passwords, stock, locks"),
        ],
    )
    lab.copy(
        'item = await session.put("name", "King")  # show item.value; keep session.token in a cookie',
        'await kv.session(cookie).get("name")  # on any server: at least what this user has seen',
        'await kv.get("name", consistency="strong")  # also what other sessions have written',
    )


async def _sessions(lab: Lab, form: Kv, page: Kv) -> None:
    lab.heading("A session")
    lab.say("""
        A later page has to read. A session remembers the versions that it has written or read, and its token, a short
        text for a cookie, takes them to any server. A node that has less must ask the others. The writes of a session
        are strong, so they need a majority. We let n3 catch up, and then cut only its link to n1: it misses what n1
        writes, but can ask n2. Ada changes her name again, to "King".
    """)
    await lab.heal()
    await lab.agreed("name")
    await lab.partition("n1,n2/n2,n3")
    hers = form.session()
    async with lab.diagram("The page reads with Ada's token"):
        await hers.put("name", "King")
        lab.note("the token travels in a cookie")
        name = await lab.value(page.session(hers.token), "name")
    lab.claim(name == "King", f"The page shows {name}: Ada reads her own write.")

    lab.heading("Is a session the most that one can get?")
    lab.say("""
        It is often said that no practical system can promise more than a session does. Let us see. Bob has a session of
        his own, at n3. With n3 cut off, Ada moves from London to Surrey, saves that, and tells Bob on the telephone.
    """)
    await lab.heal()
    bob = await lab.client("Bob", "n3")
    await hers.put("home", "London", w=3)
    await lab.until(lambda: bob.get("home"), "n3 shows London")
    await lab.guess("Bob looks it up in his session. What does he see?", "Surrey", "London", answer="London")
    await lab.partition("n3")
    await hers.put("home", "Surrey")
    async with lab.diagram("After Ada has saved Surrey: Bob's session, then a strong read"):
        in_session = await lab.value(bob.session(), "home")
        await lab.partition("n1,n2/n2,n3")
        strongly = await lab.until(lambda: lab.value(bob, "home", consistency="strong"), "n3 reaches n2")
    lab.claim(
        (in_session, strongly) == ("London", "Surrey"), f"His session gave {in_session}, a strong read {strongly}."
    )
    lab.say("""
        The session kept its promise: it knows nothing of telephone calls. Had Ada's token come with the news, Bob
        could not have read London. That is causal consistency: use it where a message or a job follows from a write.

        A strong read promises more. It shows every strong write that ended before it began, whoever made it. This is
        called linearizability, and etcd and Spanner offer it too. Its price is that a majority must answer: while n3
        was alone, a strong read there would have failed rather than say London.
    """)
