//! The parts of the contracts' interfaces that the traffic uses.

use alloy_sol_types::sol;

sol! {
    function approve(address spender, uint256 value);

    // Uniswap V2
    function addLiquidityETH(address token, uint256 amount, uint256 tokenMin, uint256 etherMin, address to, uint256 deadline);
    function swapExactETHForTokens(uint256 amountOutMin, address[] path, address to, uint256 deadline);
    function swapExactTokensForETH(uint256 amountIn, uint256 amountOutMin, address[] path, address to, uint256 deadline);

    // Uniswap V3
    struct Position {
        address token0;
        address token1;
        uint24 fee;
        int24 tickLower;
        int24 tickUpper;
        uint256 amount0;
        uint256 amount1;
        uint256 amount0Min;
        uint256 amount1Min;
        address recipient;
        uint256 deadline;
    }
    struct Swap {
        address tokenIn;
        address tokenOut;
        uint24 fee;
        address recipient;
        uint256 deadline;
        uint256 amountIn;
        uint256 amountOutMin;
        uint160 sqrtPriceLimit;
    }
    function createAndInitializePoolIfNecessary(address token0, address token1, uint24 fee, uint160 sqrtPrice);
    function mint(Position position);
    function exactInputSingle(Swap swap);

    // Safe. The names in `SafeTx` are part of what its owners sign (EIP-712).
    #[derive(Default)]
    struct SafeTx {
        address to;
        uint256 value;
        bytes data;
        uint8 operation;
        uint256 safeTxGas;
        uint256 baseGas;
        uint256 gasPrice;
        address gasToken;
        address refundReceiver;
        uint256 nonce;
    }
    #[derive(Default)]
    function setup(
        address[] owners, uint256 threshold, address to, bytes data, address fallbackHandler,
        address paymentToken, uint256 payment, address paymentReceiver
    );
    function createProxyWithNonce(address singleton, bytes initializer, uint256 salt);
    #[derive(Default)]
    function execTransaction(
        address to, uint256 value, bytes data, uint8 operation, uint256 safeTxGas, uint256 baseGas,
        uint256 gasPrice, address gasToken, address refundReceiver, bytes signatures
    );

    // ERC-4337, version 0.7
    #[derive(Default)]
    struct UserOperation {
        address sender;
        uint256 nonce;
        bytes initCode;
        bytes callData;
        bytes32 accountGasLimits;
        uint256 preVerificationGas;
        bytes32 gasFees;
        bytes paymasterAndData;
        bytes signature;
    }
    function createAccount(address owner, uint256 salt);
    function depositTo(address account);
    function execute(address to, uint256 value, bytes data);
    function handleOps(UserOperation[] operations, address beneficiary);

    // Aave V3
    #[derive(Default)]
    struct ReserveInput {
        address aTokenImpl;
        address stableDebtTokenImpl;
        address variableDebtTokenImpl;
        uint8 underlyingAssetDecimals;
        address interestRateStrategy;
        address underlyingAsset;
        address treasury;
        address incentivesController;
        string aTokenName;
        string aTokenSymbol;
        string variableDebtTokenName;
        string variableDebtTokenSymbol;
        string stableDebtTokenName;
        string stableDebtTokenSymbol;
        bytes params;
    }
    function setACLAdmin(address admin);
    function setACLManager(address manager);
    function addPoolAdmin(address admin);
    function setPoolImpl(address implementation);
    function setPoolConfiguratorImpl(address implementation);
    function setPriceOracle(address oracle);
    function initReserves(ReserveInput[] inputs);
    function configureReserveAsCollateral(
        address asset, uint256 loanToValue, uint256 liquidationThreshold, uint256 liquidationBonus
    );
    function setReserveBorrowing(address asset, bool enabled);
    function setReserveFactor(address asset, uint256 factor);
    function supply(address asset, uint256 amount, address onBehalfOf, uint16 referralCode);
    function borrow(
        address asset, uint256 amount, uint256 interestRateMode, uint16 referralCode,
        address onBehalfOf
    );
    function withdraw(address asset, uint256 amount, address to);
    function repay(address asset, uint256 amount, uint256 interestRateMode, address onBehalfOf);
}
