"""Per-user request rate limits."""

from taskd.api.server.rate_limits import BUCKETS_MAX, BURST_S, UserLimits


def test_rate_limit_is_per_user_and_refills() -> None:
    user_limits = UserLimits(10)
    allowed = sum(user_limits.try_acquire("ana", 100.0) for _ in range(100))
    assert allowed == 10 * BURST_S
    assert user_limits.try_acquire("eva", 100.0)
    assert not user_limits.try_acquire("ana", 100.05)
    assert user_limits.try_acquire("ana", 100.2)
    assert sum(user_limits.try_acquire("ana", 200.0) for _ in range(100)) == 10 * BURST_S


def test_zero_limit_allows_any_rate() -> None:
    user_limits = UserLimits(0)
    assert all(user_limits.try_acquire("ana", 100.0) for _ in range(10_000))


def test_low_rate_allows_first_request() -> None:
    assert UserLimits(1).try_acquire("ana", 0.0)


def test_token_buckets_of_idle_users_are_evicted() -> None:
    user_limits = UserLimits(1)
    for number in range(10 * BUCKETS_MAX):
        user_limits.try_acquire(f"user {number}", float(number))
    assert len(user_limits._buckets) == BUCKETS_MAX
