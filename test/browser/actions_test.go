package browser

import (
	"context"
	"encoding/json"

	"github.com/chromedp/cdproto/cdp"
	"github.com/chromedp/cdproto/emulation"
	"github.com/chromedp/cdproto/page"
	"github.com/chromedp/chromedp"
)

// An action is one step in a tab.
type action = chromedp.Action[chromedp.Void]

// command sends a command of the DevTools protocol, and discards its result.
func command[P, R any](cmd cdp.Command[P, R], params P) action {
	return chromedp.Func(func(ctx context.Context, target *chromedp.Target) error {
		_, err := cdp.Call(ctx, target, cmd, params)
		return err
	})
}

// store runs an action that has a result, and stores that result.
func store[T any](result *T, get chromedp.Action[T]) action {
	return chromedp.Func(func(ctx context.Context, target *chromedp.Target) (err error) {
		*result, err = get(ctx, target)
		return err
	})
}

// evaluate evaluates JavaScript, and awaits the result if it is a promise. result may be nil.
func evaluate(script string, result any) action {
	return chromedp.Func(func(ctx context.Context, target *chromedp.Target) error {
		value, err := chromedp.Evaluate[[]byte](script, chromedp.EvalAwaitPromise)(ctx, target)
		if err != nil || result == nil {
			return err
		}
		if value == nil {
			return chromedp.ErrJSUndefined
		}
		return json.Unmarshal(value, result)
	})
}

// evaluateOnLoad evaluates JavaScript before the scripts of every later page.
func evaluateOnLoad(script string) action {
	params := page.AddScriptToEvaluateOnNewDocumentParams{Source: script}
	return command(page.AddScriptToEvaluateOnNewDocument, params)
}

func bringToFront() action {
	return command(page.BringToFront, cdp.Empty{})
}

// preferTheme emulates the operating system's choice of "light" or "dark".
func preferTheme(theme string) action {
	features := []*emulation.MediaFeature{{Name: "prefers-color-scheme", Value: theme}}
	return command(emulation.SetEmulatedMedia, emulation.SetEmulatedMediaParams{Features: features})
}
