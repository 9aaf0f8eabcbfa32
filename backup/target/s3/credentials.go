package s3

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"time"

	"github.com/minio/minio-go/v7/pkg/credentials"

	"github.com/flotilla-kv/flotilla/backup/target"
	"github.com/flotilla-kv/flotilla/internal/secretcmd"
)

// findCredentials chooses the source of credentials. It runs no process and sends no request, so
// its errors are mistakes in the settings, while a source that is down only fails an attempt.
// It never falls back to anonymous requests, whose failure would be harder to explain.
func findCredentials(instanceRole bool) (*credentials.Credentials, error) {
	if instanceRole {
		return credentials.NewIAM(""), nil
	}
	env := credentials.NewEnvAWS()
	switch v, err := env.GetWithContext(nil); {
	case err != nil:
		return nil, err
	case v.AccessKeyID != "" && v.SecretAccessKey != "":
		return env, nil
	case v.AccessKeyID != "" || v.SecretAccessKey != "":
		return nil, errors.New("incomplete S3 credentials: set both AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY")
	}
	switch p, err := loadProfile(); {
	case err != nil:
		return nil, fmt.Errorf("no S3 credentials: %w", err)
	case p.hasKeys() || p["sso_role_name"] == "" && p["credential_process"] != "":
		return credentials.New(&profileCredentials{slowAfter: slowProcess}), nil
	case p["sso_role_name"] != "":
		return credentials.NewFileAWSCredentials("", profileName()), nil
	case p["role_arn"] != "":
		return nil, fmt.Errorf("no S3 credentials: role_arn is not supported; use a second profile with credential_process = aws configure export-credentials --profile %s", profileName())
	}
	return nil, fmt.Errorf("no S3 credentials: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, pass --s3-instance-role, or add both keys to the profile %q (AWS_PROFILE) in the shared credentials file", profileName())
}

func (p profile) hasKeys() bool {
	return p["aws_access_key_id"] != "" && p["aws_secret_access_key"] != ""
}

const (
	// refreshEvery is the time after which keys without an expiry are read again.
	refreshEvery = 10 * time.Second
	// slowProcess is how long a credential_process runs before that is reported.
	slowProcess = 5 * time.Second
)

// profileCredentials provides the keys in a profile, or those of its credential_process. The
// library's provider runs that without a timeout, and rejects quotes and bare commands.
type profileCredentials struct {
	credentials.Expiry
	slowAfter time.Duration
}

// Retrieve implements credentials.Provider.
func (c *profileCredentials) Retrieve() (credentials.Value, error) {
	return c.RetrieveWithCredContext(&credentials.CredContext{})
}

// RetrieveWithCredContext implements credentials.Provider.
func (c *profileCredentials) RetrieveWithCredContext(
	caller *credentials.CredContext,
) (credentials.Value, error) {
	p, err := loadProfile()
	if err != nil {
		return credentials.Value{}, err
	}
	v := credentials.Value{
		AccessKeyID: p.get("aws_access_key_id"), SecretAccessKey: p.get("aws_secret_access_key"),
		SessionToken: p.get("aws_session_token"),
	}
	if !p.hasKeys() {
		ctx := cmp.Or(caller.Context, context.Background())
		if v, err = c.runProcess(ctx, p["credential_process"]); err != nil {
			return credentials.Value{}, err
		}
	}
	if v.Expiration.IsZero() {
		v.Expiration = time.Now().Add(refreshEvery) //lint:allow clock the library uses this clock
	}
	c.SetExpiration(v.Expiration, credentials.DefaultExpiryWindow)
	v.SignerType = credentials.SignatureV4
	return v, nil
}

func (c *profileCredentials) runProcess(
	caller context.Context, line string,
) (v credentials.Value, err error) {
	args := secretcmd.SplitWords(line)
	if len(args) == 0 {
		return v, errors.New("the AWS profile has lost its keys: check the shared credentials file")
	}
	// An interruption stops the process. The deadline of one request does not, because a slow login
	// would then never finish.
	ctx, cancel := context.WithCancel(context.WithoutCancel(caller))
	defer cancel()
	defer context.AfterFunc(caller, func() {
		if errors.Is(caller.Err(), context.Canceled) {
			cancel()
		}
	})()
	defer time.AfterFunc(c.slowAfter, func() { //lint:allow clock a real process
		target.ReportRetry(caller, fmt.Errorf("%w for credential_process %s", target.ErrStillWaiting, args[0]))
	}).Stop()
	switch out, err := secretcmd.Run(ctx, line, secretcmd.KeepAll); {
	case err != nil:
		return v, fmt.Errorf("credential_process %w", err)
	case json.Unmarshal(out, &v) != nil || v.AccessKeyID == "" || v.SecretAccessKey == "":
		return v, fmt.Errorf("credential_process %s must print JSON with AccessKeyId and SecretAccessKey", args[0])
	}
	return v, nil
}
