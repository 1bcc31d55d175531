"""The views of the shop. Only the stock uses kvclient directly."""

import limits
from django.core.cache import cache
from django.http import JsonResponse
from django.urls import path
from django.views.decorators.http import require_POST

import kvclient.integrations.limits  # registers kvnode:// with `limits`
import kvclient.sync

kv = kvclient.sync.connect(lazy=True)
storage = limits.storage.storage_from_string("kvnode:///limits")
limiter = limits.strategies.MovingWindowRateLimiter(storage)
LOGINS = limits.parse("10/hour")


def list_stock():
    return {item.key.removeprefix("stock/"): item.value for item in kv.scan("stock/")}


def home(request):
    stock = cache.get_or_set("stock", list_stock, timeout=2)
    return JsonResponse({"user": request.session.get("user"), "cart": request.session.get("cart"), "stock": stock})


@require_POST
def login(request):
    name = request.POST.get("name")
    if not name:
        return JsonResponse({"error": "give a name"}, status=400)
    if not limiter.hit(LOGINS, "login", name):
        return JsonResponse({"error": "too many logins"}, status=429)
    request.session.flush()
    request.session.update({"user": name, "cart": {}})
    return JsonResponse({"user": name})


@require_POST
def buy(request, product):
    """Reserve one item. This never oversells, but a request that fails can take an item that reaches no cart.

    The FastAPI shop shows an order that is safe to repeat: one transaction, with an idempotency key.
    """
    if "user" not in request.session:
        return JsonResponse({"error": "log in first"}, status=401)
    try:
        left = kv.incr(f"stock/{product}", -1, min=0).value  # atomic, and applied once even if a node dies
    except kvclient.OperationRefused:
        return JsonResponse({"error": "sold out"}, status=409)
    cart = request.session["cart"]
    request.session["cart"] = {**cart, product: cart.get(product, 0) + 1}
    return JsonResponse({"left": left})


urlpatterns = [path("", home), path("login", login), path("buy/<slug:product>", buy)]
