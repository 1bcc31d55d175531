"""What a user of locks reads: printed values, refusals, and the errors for the options of Redis's locks."""

import pickle

import pytest

import kvclient
import kvclient.sync


async def test_the_loss_of_a_lease_prints_as_a_boolean(kv):
    async with kv.lock("k", ttl=60) as lease:
        assert f"{lease.lost} {lease.lost!r}" == "False <Loss: False>"
    assert f"{lease.lost} {lease.lost!r}" == "True <Loss: True>"


@pytest.mark.parametrize(
    ("token", "value", "holder"),
    [
        (7, None, "another caller (fencing token 7)"),
        (7, "web-1", '"web-1" (fencing token 7)'),
        (7, {"pid": 3}, '{"pid":3} (fencing token 7)'),
        (0, None, "another caller"),
    ],
)
async def test_a_refused_lock_names_its_holder(kv, token, value, holder):
    await kv.put("k", {"token": token, "holder": value}, ttl=60, consistency="strong")
    with pytest.raises(kvclient.LockNotAcquired) as refusal:
        await kv.lock("k", ttl=60, wait=0).acquire()
    assert str(refusal.value) == f"the lock 'k' in store 'default' is held by {holder}: retry later, or increase wait"


@pytest.mark.parametrize("cls", [kvclient.Store, kvclient.sync.Store])
@pytest.mark.parametrize(
    ("option", "remedy"), [("blocking", "wait=0"), ("blocking_timeout", "wait="), ("timeout", "ttl=")]
)
def test_an_option_of_redis_points_to_its_equivalent(cls, option, remedy):
    with pytest.raises(TypeError, match=f"unexpected keyword argument '{option}': use `{remedy}"):
        cls.lock(None, "k", **{option: False})


async def test_a_lazy_lock_points_to_the_equivalent_when_it_is_acquired(cluster):
    async with kvclient.connect(cluster.nodes[0].address, lazy=True, timeout=30) as kv:
        with pytest.raises(TypeError, match="'blocking': use `wait=0`"):
            await kv.lock("k", blocking=False).acquire()


def test_the_error_for_another_option_names_the_public_class():
    with pytest.raises(TypeError, match=r"^Store\.lock\(\) got an unexpected keyword argument 'sleep'$"):
        kvclient.Store.lock(None, "k", sleep=1)


async def test_a_lease_and_its_loss_refuse_to_be_pickled_because_a_copy_could_not_follow_the_lock(kv):
    async with kv.lock("report", ttl=600) as lease:
        for each in (lease, lease.lost):
            with pytest.raises(TypeError, match=r"pass `lease\.token`"):
                pickle.dumps(each)
