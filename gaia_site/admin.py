"""The admin pages that create and revoke API keys, and site-wide admin settings."""

from typing import Any, ClassVar

from django import forms
from django.apps import apps
from django.contrib import admin
from django.contrib.auth.models import User
from django.db import transaction
from django.db.models import QuerySet
from django.http import HttpRequest, HttpResponse
from django.utils import timezone

from gaia_site.account.admin import PersonAdmin
from gaia_site.account.factors import still_signed_in
from gaia_site.admin_site.row_page import RowPage
from gaia_site.keys import active_owner, issue_key, origins_of, revoke_key
from gaia_site.models import ApiKey, Scope

admin.site.site_title = "GAIA admin"
apps.get_app_config("axes").verbose_name = "Sign-in attempts"
admin.site.index_title = "Overview"
# The index and the tabs already link to everything, and lists need the width for their columns.
admin.site.enable_nav_sidebar = False
admin.site.empty_value_display = "–"
admin.site.unregister(User)
admin.site.register(User, PersonAdmin)


class NewKeyForm(forms.ModelForm):
    """The form for a new key."""

    scopes = forms.MultipleChoiceField(
        choices=[(scope, f"{label} ({scope})") for scope, label in Scope.choices],
        widget=forms.CheckboxSelectMultiple,
    )
    allowed_origins = forms.CharField(
        required=False,
        widget=forms.Textarea(attrs={"rows": 3}),
        help_text="One origin per line, such as https://app.example; * allows all.",
    )

    class Meta:
        model = ApiKey
        fields: ClassVar = ["name", "owner", "scopes", "app_name", "allowed_origins", "expires_at"]

    def clean_owner(self) -> User:
        """Require an active owner."""
        return active_owner(self.cleaned_data["owner"])

    def clean_allowed_origins(self) -> list[str]:
        """Parse and normalize the origins, one per line."""
        return origins_of(self.cleaned_data["allowed_origins"].split())

    def clean_expires_at(self) -> Any:
        """Reject an expiry in the past."""
        expires_at = self.cleaned_data["expires_at"]
        if expires_at is not None and expires_at <= timezone.now():
            raise forms.ValidationError("Enter a time in the future.")
        return expires_at


@admin.register(ApiKey)
class ApiKeyAdmin(RowPage):
    """The API keys, with their owners, scopes and last use."""

    form = NewKeyForm
    list_display = (
        "name",
        "prefix",
        "owner",
        "scope_list",
        "app_name",
        "is_alive",
        "last_used_at",
        "expires_at",
        "created_at",
    )
    list_filter = ("revoked_at", "expires_at", "last_used_at")
    list_select_related = ("owner",)
    search_fields = ("name", "prefix", "app_name", "owner__username")
    search_help_text = "Name, prefix, app or owner."
    actions = ("revoke",)
    ordering = ("-created_at",)
    show_full_result_count = False

    def has_change_permission(self, request: HttpRequest, obj: Any = None) -> bool:
        """Forbid editing. To change a key, create a new one and revoke the old."""
        return False

    def has_delete_permission(self, request: HttpRequest, obj: Any = None) -> bool:
        """Forbid deleting. Revoked keys stay, so that the history can refer to them."""
        return False

    def has_revoke_permission(self, request: HttpRequest) -> bool:
        """Let users who may create keys revoke them."""
        return self.has_add_permission(request)

    def get_readonly_fields(self, request: HttpRequest, obj: ApiKey | None = None) -> tuple[str, ...]:
        """Show the status fields for an existing key."""
        return ("is_alive", "last_used_at", "revoked_at") if obj else ()

    def actions_for(self, request: HttpRequest, key: ApiKey) -> list[str]:
        """Offer to revoke a key that is not revoked yet."""
        return [] if key.revoked_at else ["revoke"]

    @admin.display(description="scopes")
    def scope_list(self, key: ApiKey) -> str:
        """Return the scopes, separated by commas."""
        return ", ".join(key.scopes)

    @admin.display(description="active", boolean=True)
    def is_alive(self, key: ApiKey) -> bool:
        """Return whether the key is neither revoked nor expired, and its owner is active."""
        return key.is_usable() and key.owner.is_active

    def save_model(self, request: HttpRequest, obj: ApiKey, form: Any, change: Any) -> None:
        """Issue the key, and keep its secret on the request for `response_add`."""
        with still_signed_in(request):
            made, secret = issue_key(
                name=obj.name,
                owner=obj.owner,
                scopes=obj.scopes,
                app_name=obj.app_name,
                allowed_origins=obj.allowed_origins,
                expires_at=obj.expires_at,
            )
        obj.pk, obj.prefix = made.pk, made.prefix
        request.issued_secret = secret

    def response_add(self, request: HttpRequest, obj: ApiKey, post_url_continue: Any = None) -> HttpResponse:
        """Render the only page that shows the secret, which never goes into a message, cookie or log."""
        answer = self.page(
            request,
            "admin/gaia_site/key.html",
            "New API key",
            key=obj,
            secret=request.issued_secret,
            next_address=self.list_or_index_address(request),
        )
        answer.headers["Cache-Control"] = "no-store"
        return answer

    @admin.action(description="Revoke: takes effect everywhere within a second", permissions=["revoke"])
    def revoke(self, request: HttpRequest, keys: QuerySet[ApiKey]) -> HttpResponse | None:
        """Revoke the selected keys. The button on a key's page asks first, since one misclick could stop a fleet."""
        alive = [key for key in keys if key.revoked_at is None]
        is_on_its_page = "object_id" in request.resolver_match.kwargs
        if alive and is_on_its_page and not request.POST.get("confirmed"):
            return self.question(
                request, "admin/gaia_site/revoke.html", "Revoke this key?", alive, action="revoke"
            )
        for key in alive:
            with transaction.atomic():
                revoke_key(key)
                self.log_change(request, key, "Revoked.")
        self.report_counts(request, "revoked", changed=len(alive), already=len(keys) - len(alive))
        return None
